# The lints for the library of the harness's slow mode. `make check` runs them. These are disabled:
#
# - easily-swappable-parameters, inconsistent-declaration-parameter-name: the C library defines the signatures, with reserved names.
# - DeprecatedOrUnsafeBufferHandling: it asks for `snprintf_s`, which glibc lacks.
Checks: >
  bugprone-*, cert-*, clang-analyzer-*, misc-*, performance-*, portability-*, readability-*,
  -bugprone-easily-swappable-parameters,
  -readability-inconsistent-declaration-parameter-name,
  -clang-analyzer-security.insecureAPI.DeprecatedOrUnsafeBufferHandling
WarningsAsErrors: "*"
