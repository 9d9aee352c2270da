from sheepfs.admin.health.alerts.receivers import *
