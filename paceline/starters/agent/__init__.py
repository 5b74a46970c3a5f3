"""The agent of each machine in a run of ``--hosts``, and the coordinator's side of it."""
