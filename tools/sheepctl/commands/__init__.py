"""Each command's call, questions and output: `sheepctl vdi resize` is `vdi_resize` in vdi.py.

Its arguments and help are in sheepctl/commandline.
"""
