"""The map of the pipeline. `pages/pipeline.py` shows it, and `static/pipeline.js` arranges it.

survey.py  asks the cluster for roles, jobs, lags and rates
boxes.py   turns these into connected boxes, and finds the first broken step
"""
