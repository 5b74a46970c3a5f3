"""Remote workers and parameter servers. NAME.py runs on their machine; NAME_proxy.py on the coordinator's host."""
