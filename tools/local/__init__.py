"""The former home of `sheepctl.quickstart`."""

from sheepfs.aliases import redirect

redirect(
    {
        "local.local_cluster": "sheepctl.quickstart.local_cluster",
        "local.processes": "sheepctl.quickstart.processes",
        **{
            f"local.quickstart:{name}": f"sheepctl.commands.quickstart:{name}"
            for name in (
                "FIRST_VDI",
                "console_login",
                "next_steps",
                "run",
                "start",
                "stop_on",
                "watch",
            )
        },
    }
)
