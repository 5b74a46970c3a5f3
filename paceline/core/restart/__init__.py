"""Brings a script that starts again to where the run is. ``script_restart.py`` gives the stages in order."""
