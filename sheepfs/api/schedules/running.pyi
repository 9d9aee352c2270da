from sheepfs.admin.backup.schedules.running import *
