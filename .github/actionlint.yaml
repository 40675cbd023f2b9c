paths:
  .github/workflows/*.yml:
    ignore:
      # actionlint 1.7.12 is older than this runner.
      - 'label "ubuntu-26.04" is unknown'
