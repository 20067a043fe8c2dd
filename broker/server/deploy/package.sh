#!/usr/bin/env bash
# Packages a `corriere` binary as an archive and, if dpkg's tools are installed, as a Debian
# package.
# `cargo xtask dist` calls this script. It runs the binary, so it cannot package one for another
# architecture.
#
# Usage: package.sh BINARY OUTPUT_DIRECTORY [--fast]
set -euo pipefail
umask 022

binary=$(realpath "$1")
mkdir -p "$2"
output=$(realpath "$2")
gzip_level=9 deb_compression=xz
if [ "${3-}" = --fast ]; then
  gzip_level=1 deb_compression=none
fi

cd "$(dirname "${BASH_SOURCE[0]}")"
repository=../../..
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# The help text shows the program's file name and the values of environment variables.
ln -s "$binary" "$work/corriere"
corriere() { env -i "$work/corriere" "$@"; }

version=$(corriere --version | cut -d ' ' -f 2)
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH

# Prints the help of a command and of all its subcommands as sections of the man page.
describe() {
  local help subcommand
  help=$(corriere "$@" -h)
  echo ".SS corriere $*"
  sed -E -e 's/\\/\\e/g; s/-/\\-/g; s/`([^`]*)`/\\fB\1\\fR/g' <<<"$help" | sed -E \
    -e '/^ +(\\-h, \\-\\-help|help) /d; /^$/d' \
    -e 's/^Usage: (.*)/.PP\n.B \1/; t' \
    -e 's/^[A-Z][a-z]*:$/.PP\n&/; t' \
    -e 's/^ {7,}/\\\&/; t' \
    -e 's/^ +(([^ ]+ )*[^ ]+) {2,}/.TP\n.B \1\n\\\&/; t' \
    -e 's/^ +/.TP\n.B /; t' \
    -e 's/^/\\\&/'
  for subcommand in $(sed -n '/^Commands:/,/^$/s/^  \([a-z][a-z-]*\).*/\1/p' <<<"$help"); do
    if [ "$subcommand" != help ]; then
      describe "$@" "$subcommand"
    fi
  done
}

# Writes standard input to a file below the installation prefix.
put() { install -D -m 0644 /dev/stdin "$prefix/$1"; }

name=corriere-$version-$(uname -m)-linux
prefix=$work/$name
install -D --strip "$binary" "$prefix/bin/corriere"
put lib/systemd/system/corriere.service <corriere.service
corriere completions bash | put share/bash-completion/completions/corriere
corriere completions fish | put share/fish/vendor_completions.d/corriere.fish
corriere completions zsh | put share/zsh/site-functions/_corriere
{
  sed "s/@VERSION@/$version/; s/@DATE@/$(date -u -d "@$SOURCE_DATE_EPOCH" +%F)/" corriere.1
  describe
} | gzip -9n | put share/man/man1/corriere.1.gz
for file in alerts.yml broker.toml dashboard.json; do
  put "share/corriere/$file" <$file
done
for file in CHANGELOG.md LICENSE README.md SECURITY.md $(cd $repository && find docs -type f); do
  put "share/doc/corriere/$file" <"$repository/$file"
done

tar --create --directory "$work" --sort=name --owner=0 --group=0 --numeric-owner \
  --mtime="@$SOURCE_DATE_EPOCH" "$name" | gzip -n -$gzip_level >"$output/$name.tar.gz"
echo "$output/$name.tar.gz"

if ! command -v dpkg-shlibdeps >/dev/null; then
  echo 'The Debian package was NOT built: install dpkg-dev.' >&2
  exit
fi

# The archive is laid out for /usr/local, and the package for /usr.
root=$work/debian/corriere
mkdir -p "$root/DEBIAN"
mv "$prefix" "$root/usr"
prefix=$root/usr
sed -i 's|/usr/local/bin/|/usr/bin/|' "$prefix/lib/systemd/system/corriere.service"
mv "$prefix/share/zsh/site-functions" "$prefix/share/zsh/vendor-completions"
rm "$prefix/share/doc/corriere/LICENSE"
put share/doc/corriere/copyright <debian/copyright
# postinst writes the configuration. As a conffile, an upgrade would replace it if it is unedited,
# and so could change who may log in.
install -d "$root/etc/corriere"
install debian/{postinst,prerm,postrm} "$root/DEBIAN"

# `~` makes a pre-release sort before its release.
version=${version//-/\~}
maintainer="${DEBFULLNAME:-Corriere maintainers} <${DEBEMAIL:-maintainers@corriere.invalid}>"
sed "s|@MAINTAINER@|$maintainer|" debian/control >"$work/debian/control"
cat >"$work/debian/changelog" <<END
corriere ($version) unstable; urgency=medium

  * See CHANGELOG.md.

 -- $maintainer  $(date -u -R -d "@$SOURCE_DATE_EPOCH")
END
cd "$work"
gzip -9n <debian/changelog | put share/doc/corriere/changelog.gz
# A compiler outside Debian's packages can put its own libgcc first, which no package provides.
dpkg-shlibdeps -l"/usr/lib/$(dpkg-architecture -qDEB_HOST_MULTIARCH)" "$prefix/bin/corriere"
dpkg-gencontrol -P"$root"
(cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)
package=$output/corriere_${version}_$(dpkg --print-architecture).deb
dpkg-deb --root-owner-group -Z$deb_compression --build "$root" "$package" >/dev/null
echo "$package"
