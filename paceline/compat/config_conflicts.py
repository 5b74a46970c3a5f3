"""Old module path, which programs written for paceline 0.4 may import."""

from paceline.config.conflicts import *  # noqa: F403
