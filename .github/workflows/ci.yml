name: CI
on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      image: rust:1.100-bookworm
      # The tests create namespaces and mounts, and need an init process and a /tmp that is no overlay.
      options: --privileged --init --volume /tmp
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: .ci/run
      # Signing is left to a person: no key belongs on a build server.
      - if: startsWith(github.ref, 'refs/tags/')
        run: cargo xtask package
      - if: startsWith(github.ref, 'refs/tags/')
        uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/package
