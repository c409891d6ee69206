# Sourced by the scripts that fetch from Debian.

# The mirror that this machine is set up for.
debian_mirror() {
  local known
  known=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Origin: Debian' 2>/dev/null | awk '/\/debian\/?$/ && !found++')
  echo "${known:-http://deb.debian.org/debian}"
}

as_root() {
  if [ "$(id -u)" = 0 ]; then
    "$@"
  elif command -v sudo >/dev/null 2>&1; then
    sudo "$@"
  else
    echo "error: \`$*\` needs root or sudo" >&2
    return 1
  fi
}

need() { # need PROGRAM PACKAGE...: the packages, if the program is not there
  command -v "$1" >/dev/null 2>&1 && return
  shift
  echo "installing $*" >&2
  as_root apt-get -qq update
  as_root env DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=300 install -y --no-install-recommends "$@" >/dev/null
}

# What was fetched is kept here.
cache=${XDG_CACHE_HOME:-$HOME/.cache}/quorate/servers

# packages SUITE NAME...: the newest packages of another suite of Debian, into the cache, with apt's own checks of signatures. The lists of
# that suite are kept apart, so that the system never sees them.
packages() {
  local suite=$1 name missing=()
  command -v dpkg-deb >/dev/null || { echo "error: ${*:2} comes from Debian, which needs apt and dpkg" >&2; return 1; }
  for name in "${@:2}"; do
    compgen -G "$cache/${name}_*.deb" >/dev/null || missing+=("$name")
  done
  [ ${#missing[@]} -eq 0 ] && return
  echo "fetching ${missing[*]} of Debian $suite" >&2
  # A suite that is no longer supported moves to the archive.
  download "$suite" "$(debian_mirror)" "${missing[@]}" || download "$suite" http://archive.debian.org/debian "${missing[@]}"
}

download() ( # download SUITE MIRROR NAME...: in a shell of its own, which leaves nothing behind however it ends
  apt=$(mktemp -d "$cache/apt.XXXXXX")
  trap 'rm -rf "$apt"' EXIT
  mkdir -p "$apt/lists/partial" "$apt/cache/archives/partial"
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $2 $1 main" >"$apt/sources.list"
  options=(-qq -o Dir::Etc::SourceList="$apt/sources.list" -o Dir::Etc::SourceParts=/dev/null -o Dir::Etc::PreferencesParts=/dev/null
    -o Dir::State::Lists="$apt/lists" -o Dir::State::Status=/dev/null -o Dir::Cache="$apt/cache" -o APT::Sandbox::User=root)
  apt-get "${options[@]}" update && cd "$cache" && apt-get "${options[@]}" download "${@:3}"
)

# left_out NAME: whether SKIP, names with blanks or commas between them, has it.
left_out() {
  local skipped=${SKIP:-}
  case " ${skipped//,/ } " in *" $1 "*) return 0 ;; esac
  return 1
}
