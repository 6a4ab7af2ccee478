"""The programs behind the manual's measurements, which `README.md` lists."""
