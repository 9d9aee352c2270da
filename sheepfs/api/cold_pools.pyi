from sheepfs.admin.cold.pools import *
