"""The program `sheepfs MOUNTPOINT`: FUSE in front of a cluster."""

from sheepfs.aliases import redirect

redirect(
    {
        "sheepfs.mount:Connect,DESCRIPTION,EPILOG,Settings": "sheepfs.mount.__main__",
        "sheepfs.mount:EXIT_FAILED,EXIT_USAGE,main,parse,run": "sheepfs.mount.__main__",
    }
)
