"""Jobs. The files here test their runtime, and each kind of job has a folder."""
