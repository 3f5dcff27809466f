# The tools of the `justfile`. CONTRIBUTING.md says how to install them.
name: tower-idempotency
channels: [conda-forge]
dependencies:
  - actionlint=1.7.12
  - cargo-deny=0.19.0
  - cargo-nextest=0.9.132
  - just=1.48.1
  - mypy=2.3.0
  - nodejs=22.22.3
  - pip
  - python=3.11
  - ruff=0.16.9
  - shellcheck=0.11.0
  # The Python clients in tests/clients, as their makers publish them.
  - pip: [grpcio==1.86.1, stripe==17.2.0]
