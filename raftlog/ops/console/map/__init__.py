"""The map of the pipeline. `pages/pipeline.py` shows it, and `static/pipeline.js` arranges it.

survey.py        asks the cluster for roles, jobs, lags and rates
last_records.py  asks when each quiet topic got its last record
idle_groups.py   asks how long the groups without members have been away
boxes.py         turns these into connected boxes, and finds the first broken stage
"""
