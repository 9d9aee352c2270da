from sheepfs.admin.nodes.nodes import *
