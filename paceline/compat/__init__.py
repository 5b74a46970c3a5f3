"""Keeps module paths importable that users' files name: pickles and exported jobs. Both ``paceline`` and
``paceline.hosts`` have this directory on their ``__path__``.
"""
