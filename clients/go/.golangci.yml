version: "2"
linters:
  enable: [copyloopvar, durationcheck, errorlint, lll, misspell, revive, unconvert, usestdlibvars]
  settings:
    lll:
      line-length: 120
      tab-width: 4
