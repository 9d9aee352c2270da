"""The entry of `tools/quickstart`; the cluster itself is in `sheepctl.quickstart`."""

from sheepfs.aliases import redirect

redirect(
    {
        "local.local_cluster": "sheepctl.quickstart.local_cluster",
        "local.processes": "sheepctl.quickstart.processes",
        "local.quickstart:FIRST_VDI,console_login,next_steps,run": "sheepctl.commands.quickstart",
        "local.quickstart:start,stop_on,watch": "sheepctl.commands.quickstart",
    }
)
