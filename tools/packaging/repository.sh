# shellcheck shell=bash
# Make a signed apt repository of the packages in a directory: sourced by tools/package.
# A run that fails before it has signed everything leaves the former repository as it was.

declare -A suites=([12]=bookworm [13]=trixie)

# fingerprints KEY: print the fingerprint of each secret key that has this name.
fingerprints() {
    gpg --with-colons --list-secret-keys -- "$1" 2>/dev/null |
        awk -F : '$1 == "fpr" && previous == "sec" { print $10 } { previous = $1 }'
}

# check_repository DIRECTORY KEY: fail unless `make_repository` can work.
check_repository() {
    want apt-utils has_command apt-ftparchive
    want gpg has_command gpg
    want gpg-agent has_command gpg-agent
    install_missing
    case $(fingerprints "$2" | wc -l) in
    0) die "GnuPG has no secret key '$2'. Make one: gpg --quick-generate-key '$2' ed25519 sign never" ;;
    1) ;;
    *) die "GnuPG has several keys '$2'. Give a fingerprint from: gpg --list-secret-keys" ;;
    esac
    if [ -L "$1/apt" ] || { [ -e "$1/apt" ] && [ ! -e "$1/apt/sheepfs.asc" ]; }; then
        die "$1/apt would be replaced, but this script has not made it: move it away"
    fi
}

# index_suite SUITE FINGERPRINT: list and sign the packages in pool/SUITE.
index_suite() {
    local suite=$1 architectures architecture index
    architectures=$(find "pool/$suite" -name '*.deb' ! -name '*_all.deb' \
        -exec dpkg-deb --field {} Architecture \; | sort -u | xargs)
    [ -n "$architectures" ] || die "the packages sheepctl and sheepfs for $suite are missing"
    for architecture in $architectures; do
        index=dists/$suite/main/binary-$architecture
        mkdir -p "$index"
        apt-ftparchive --arch "$architecture" packages "pool/$suite" >"$index/Packages"
    done
    # Written outside the directory, or it would list itself.
    apt-ftparchive release "dists/$suite" \
        -o APT::FTPArchive::Release::Origin=sheepfs \
        -o APT::FTPArchive::Release::Label=sheepfs \
        -o APT::FTPArchive::Release::Suite="$suite" \
        -o APT::FTPArchive::Release::Codename="$suite" \
        -o APT::FTPArchive::Release::Components=main \
        -o APT::FTPArchive::Release::Architectures="$architectures" >Release
    gpg --local-user "$2" --digest-algo SHA512 --output "dists/$suite/InRelease" --clearsign Release ||
        die "GnuPG could not sign: the repository is unchanged"
    rm Release
}

# make_repository DIRECTORY KEY: replace DIRECTORY/apt.
make_repository() (
    directory=$1 fingerprint=$(fingerprints "$2") made=()
    shopt -s nullglob
    # A web server and apt read it as other users.
    umask 022
    work=$(mktemp -d "$directory/.apt-XXXXXX")
    trap 'rm -rf "$work"' EXIT
    mkdir "$work/new"
    cd "$work/new" || exit
    for release in "${!suites[@]}"; do
        suite=${suites[$release]}
        packages=("$directory"/sheep*~deb"$release"_*.deb)
        [ ${#packages[@]} -gt 0 ] || continue
        for package in "${packages[@]}"; do
            dpkg-deb --fsys-tarfile "$package" >/dev/null || die "$package is damaged: delete it"
        done
        install -D -p -m 644 -t "pool/$suite" "${packages[@]}"
        index_suite "$suite" "$fingerprint"
        made+=("$suite")
    done
    [ ${#made[@]} -gt 0 ] || die "$directory has no packages for Debian 12 or 13"
    gpg --armor --export "$fingerprint" >sheepfs.asc
    [ ! -e "$directory/apt" ] || mv "$directory/apt" "$work/old"
    mv "$work/new" "$directory/apt"
    say "Made the apt repository $directory/apt, with the suites: ${made[*]}"
    say "docs/guide/install.md says how hosts use it."
)
