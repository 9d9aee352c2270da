"""The console: a cluster in the browser."""

from sheepfs.aliases import redirect

redirect(
    {
        "console.cached_views:Look": "console.cached_views:CachedView",
        "console.jobs:BackgroundWork": "console.jobs:Job",
        "console.jobs:Works": "console.jobs:Jobs",
        "console.links": "sheepfs.admin.base.link_pool",
        "console.looks": "console.cached_views",
        "console.users": "sheepfs.admin.platforms.console_users",
        "console.works": "console.jobs",
    }
)
