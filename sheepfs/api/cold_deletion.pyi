from sheepfs.admin.cold.deletion import *
