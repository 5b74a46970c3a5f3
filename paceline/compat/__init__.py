"""Provides old module paths that users' programs, pickles and exported jobs still refer to. Both ``paceline`` and
``paceline.hosts`` have this directory on their ``__path__``.
"""
