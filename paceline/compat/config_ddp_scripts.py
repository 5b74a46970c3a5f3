"""Old module path, which programs written for paceline 0.4 may import."""

from paceline.config.ddp_scripts import *  # noqa: F403
