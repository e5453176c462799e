#!/bin/bash
# Adds Debian packages to an apt repository, and signs it and the checksums of all its files. Earlier versions stay.
# Usage: publish.sh KEY URL DIRECTORY PACKAGE...
#   KEY  the GnuPG key that signs; `trial`: one without a passphrase in DIRECTORY.keys, created if it is missing
#   URL  where users will find the directory
set -euo pipefail
key=$1 url=$2 repository=$3
shift 3
mkdir -p "$repository/pool"
if [[ $key == trial ]]; then
    GNUPGHOME=$(realpath "$repository").keys
    export GNUPGHOME
    trap 'gpgconf --kill all' EXIT
    if [[ ! -d $GNUPGHOME ]]; then
        mkdir -m 700 "$GNUPGHOME"
        gpg --batch --quiet --passphrase '' --quick-generate-key 'PlasmaVMC trial' ed25519 sign never
    fi
fi
for package in "$@"; do
    target=$repository/pool/$(basename "$package")
    if [[ -e $target ]] && ! cmp --silent "$package" "$target"; then
        echo "$target exists with other content: a released version never changes, so raise the version" >&2
        exit 1
    fi
    cp "$package" "$target"
done
cd "$repository"
public_key=$(gpg --batch --armor --export "$key")
[[ $public_key ]] || { echo "GnuPG has no key $key" >&2; exit 1; }

suite=dists/stable
rm -rf "$suite"
mkdir -p "$suite"/main/binary-{amd64,arm64}
touch "$suite"/main/binary-{amd64,arm64}/Packages
for package in pool/*.deb; do
    {
        dpkg-deb --field "$package"
        printf 'Filename: %s\nSize: %s\nSHA256: %s\n\n' "$package" "$(stat -c %s "$package")" "$(sha256sum <"$package" | cut -c -64)"
    } >>"$suite/main/binary-$(dpkg-deb --field "$package" Architecture)/Packages"
done
(
    cd "$suite"
    printf '%s\n' 'Origin: PlasmaVMC' 'Suite: stable' 'Codename: stable' 'Components: main' 'Architectures: amd64 arm64' \
        "Date: $(LC_ALL=C date --utc --rfc-email)" 'SHA256:'
    for index in main/*/Packages; do
        echo " $(sha256sum <"$index" | cut -c -64) $(stat -c %s "$index") $index"
    done
) | gpg --batch --local-user "$key" --clearsign >"$suite/InRelease"

# One file is all that a host needs: it has the key, which apt then trusts for this repository only.
echo "$public_key" >plasmavmc.asc
{
    printf '%s\n' 'Types: deb' "URIs: $url" 'Suites: stable' 'Components: main' 'Signed-By:'
    sed 's/^$/./; s/^/ /' plasmavmc.asc
} >plasmavmc.sources

find . -type f ! -path './dists/*' ! -name 'SHA256SUMS*' -printf '%P\n' | sort | xargs sha256sum >SHA256SUMS
gpg --batch --yes --local-user "$key" --armor --detach-sign SHA256SUMS
