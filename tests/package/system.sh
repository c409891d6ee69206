# shellcheck shell=bash
# Builds a clean Debian system, and the Containerfile on it, without a registry. Source it as root from the top of the repository.
. scripts/debian.sh

suite=trixie
work=$(mktemp -d /var/tmp/quorate-package.XXXXXX)
trap 'rm -rf --one-file-system "$work"' EXIT
base=$cache/debootstrap-$suite.tar
# Chroot isolation and the vfs driver need no container runtime or overlay mounts.
export BUILDAH_ISOLATION=chroot
buildah=(buildah --root "$work/storage" --runroot "$work/run" --storage-driver vfs)

make_base() {
  need debootstrap debootstrap debian-archive-keyring
  echo "bootstrapping Debian $suite"
  debootstrap --variant=minbase $suite "$work/base" "$(debian_mirror)" >"$work/log" || { tail "$work/log"; exit 1; }
  rm -f "$work"/base/var/cache/apt/archives/*.deb
  # As in Debian's container images.
  echo force-unsafe-io >"$work/base/etc/dpkg/dpkg.cfg.d/unsafe-io"
  printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$work/base/usr/sbin/policy-rc.d"
  mkdir -p "$cache"
  tar --create --file "$base.part" --directory "$work/base" .
  mv "$base.part" "$base"
}

# build_image CONTEXT: builds localhost/quorate with the package in CONTEXT/dist.
build_image() {
  local container
  container=$("${buildah[@]}" from scratch)
  "${buildah[@]}" add --quiet "$container" "$base" /
  # The base uses this machine's mirror, and so needs its settings for the age of package lists.
  apt-config dump Acquire::Check-Valid-Until Acquire::Check-Date >"$work/apt.conf"
  "${buildah[@]}" add --quiet "$container" "$work/apt.conf" /etc/apt/apt.conf.d/mirror
  "${buildah[@]}" commit --quiet --rm "$container" localhost/base
  "${buildah[@]}" build --pull-never --build-arg BASE=localhost/base --file "$PWD/Containerfile" --tag localhost/quorate "$1"
}
