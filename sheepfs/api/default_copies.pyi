from sheepfs.admin.nodes.default_copies import *
