# The settings of Zensical. `site.py` adds the menu.
site_name: Diamond
docs_dir: pages
site_dir: site
# Links then lead to files, so the site also opens without a server. Only search needs one.
use_directory_urls: false
extra_css: [site.css]
validation:
  invalid_links: true
  invalid_link_anchors: true
theme:
  font: false # The default fonts come from another host.
  icon:
    logo: lucide/diamond
  features:
    - content.code.copy
    - navigation.footer
    - navigation.tabs
    - navigation.sections
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
markdown_extensions:
  - tables
  - toc:
      permalink: true
      toc_depth: 3
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: diamond
          class: highlight
          format: docs.generate.lexer.format_fence
