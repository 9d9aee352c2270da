# `tools/manual build` builds the manual. navigation.py takes the menu from the manual's index.
site_name: sheepfs
docs_dir: ../../docs
site_dir: ../../.cache/manual
hooks: [navigation.py]

strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

# The pages must work from a directory, without a web server or the internet.
use_directory_urls: false
plugins: []
theme:
  name: readthedocs
  highlightjs: false
extra_css: [manual.css]
markdown_extensions: [sane_lists]
