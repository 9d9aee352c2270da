from sheepfs.admin.backup.schedules.manual import *
