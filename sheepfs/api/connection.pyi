from sheepfs.admin.base.connection import *
