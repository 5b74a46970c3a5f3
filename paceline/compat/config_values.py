"""Old module path, which programs written for paceline 0.4 may import."""

from paceline.config.values import *  # noqa: F403
