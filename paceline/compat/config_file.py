"""Old module path, which programs written for paceline 0.4 may import."""

from paceline.config.config_file import *  # noqa: F403
