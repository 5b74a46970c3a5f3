"""What every process of a run needs, whatever its role: settings, script, input, signals."""
