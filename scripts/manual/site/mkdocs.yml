# The manual as a site, for `scripts/site`. hooks.py builds the navigation from index.md.
#
# The site loads nothing from other hosts. So it has no web fonts, and no `repo_url`, for which the
# theme would call the repository's API.
site_name: raftlog
site_description: A Kafka cluster that you install with pip
site_url: !ENV SITE_URL # Only the page for a wrong address needs it: its links are absolute.
docs_dir: ../../../raftlog/docs
site_dir: ../../../build/site
hooks: [hooks.py]
extra_css: [manual.css]

theme:
  name: material
  custom_dir: theme
  font: false
  palette:
    - media: "(prefers-color-scheme)"
      toggle: { icon: material/brightness-auto, name: Use the light theme }
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: black
      toggle: { icon: material/brightness-7, name: Use the dark theme }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: black
      toggle: { icon: material/brightness-4, name: Follow the system's theme }
  features:
    - content.code.copy
    - navigation.footer
    - navigation.tabs
    - search.highlight

plugins:
  - search:
      # Also split at dots and underscores, so that a part of a setting's name finds it.
      separator: '[\s\-_.,:=()\[\]"`/]+'

markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }

# `scripts/site` turns each warning into an error.
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
