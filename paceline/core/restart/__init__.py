"""Brings a script that starts again to where the run is: after a death, a resume, a failover, or in a new worker."""
