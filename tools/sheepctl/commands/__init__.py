"""The commands' implementations: `sheepctl vdi resize` is `vdi_resize` in vdi.py.

Each is documented by its help text, in sheepctl/commandline.
"""
