"""Passing errors of a disk."""

import errno
import itertools
import os


def fail_a_listing(patch, folder, num_good_listings=0):
    """Lets the disk fail once, after it has listed `folder` so many times."""
    count = itertools.count()

    def scandir(path, scandir=os.scandir):
        is_folder = str(path).rstrip("/") == str(folder)
        if is_folder and next(count) == num_good_listings:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return scandir(path)

    patch.setattr(os, "scandir", scandir)
