"""Compatibility packages for programs from other platforms.

`firefly-names.pth` appends this directory to the import path, so an installed package of the same name wins.
"""
