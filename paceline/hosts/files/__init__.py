"""Gives the script on each machine the files of the first machine, and the files that worker 0 saves."""
