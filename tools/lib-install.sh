# shellcheck shell=bash
# Install what is missing, and only that: sourced by tools/quickstart and tools/test.
# When everything is there, nothing here touches the network.

repo_dir=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
venv_dir=$repo_dir/.venv
cache_dir=$repo_dir/.cache
constraints=$repo_dir/tools/packaging/constraints.txt
apt_updated=

say() { printf '%s\n' "$*" >&2; }

die() {
    say "$(basename "$0"): $*"
    exit 1
}

# Debian keeps mkfs and its like where an ordinary user's PATH does not look.
PATH=$PATH:/usr/sbin:/sbin

is_usable_python() { "$1" -Sc 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; }

# Whether a Python can make a virtual environment, and has the headers to build pyfuse3 in it.
is_complete_python() {
    "$1" -c 'import ensurepip, os, sys, sysconfig, venv
sys.exit(not os.path.isfile(sysconfig.get_path("include") + "/Python.h"))' 2>/dev/null
}

# .venv keeps its Python, because sudo and other users have another PATH. A new .venv gets the
# release in .python-version if that is installed, or else the system's, which apt can complete.
# Where the system's is too old, a newer one has a longer name.
find_python() {
    local name
    if name=$(readlink -e "$venv_dir/bin/python") && is_usable_python "$name"; then
        echo "$name"
        return
    fi
    if [ -f "$repo_dir/.python-version" ]; then
        name=python$(<"$repo_dir/.python-version")
        is_complete_python "$name" && command -v "$name" && return 0
    fi
    if [ -x /usr/bin/python3 ] || ! has_apt; then
        for name in /usr/bin/python3 python3 python3.{11..19}; do
            is_usable_python "$name" && command -v "$name" && return 0
        done
    fi
    echo /usr/bin/python3
}

has_apt() { command -v apt-get >/dev/null; }
system_python=${PYTHON:-$(find_python)}

as_root() {
    if [ "$(id -u)" = 0 ]; then
        "$@"
    elif command -v sudo >/dev/null; then
        sudo "$@"
    else
        die "must be root to run '$*', and there is no sudo: run it as root, then try again"
    fi
}

apt_update() {
    [ -z "$apt_updated" ] || return 0
    as_root apt-get -qq update >&2 || say "apt-get update failed; trying with the lists that are here"
    apt_updated=yes
}

# What a package is wanted for, which has the same name on every system.
declare -A purpose=(
    [python3-venv]="Python 3.11 or later, with venv and ensurepip; PYTHON=PATH chooses one"
    [python3-dev]="the header Python.h"
    [libc6-dev]="the headers of the C library"
    [libfuse3-dev]="the headers of libfuse 3"
)

describe_packages() {
    local package
    for package in "$@"; do
        printf "\n  %s (Debian's %s)" "${purpose[$package]:-$package}" "$package"
    done
}

# The oldest versions that serve. etcd 3.3 lacks options and requests that sheepfs uses.
declare -A oldest=([python3-venv]=3.11 [etcd-server]=3.4)

# refuse_old_packages PACKAGE...: end if what apt offers would be of no use.
refuse_old_packages() {
    local package offered
    for package in "$@"; do
        [ -n "${oldest[$package]-}" ] || continue
        offered=$(apt-cache show --no-all-versions "$package" 2>/dev/null | sed -n 's/^Version: //p') || true
        if [ -n "$offered" ] && dpkg --compare-versions "$offered" lt "${oldest[$package]}"; then
            die "apt has only $package $offered, so nothing was installed. Get ${oldest[$package]} or later" \
                "in another way, or use Debian 12 or 13"
        fi
    done
}

# apt_install PACKAGE...: install packages; --no-install-recommends keeps it small.
apt_install() {
    has_apt || die "there is no apt here. Install these, then try again:$(describe_packages "$@")"
    say "Installing with apt: $*"
    apt_update
    refuse_old_packages "$@"
    mkdir -p "$cache_dir"
    as_root env DEBIAN_FRONTEND=noninteractive apt-get -qq -y --no-install-recommends \
        -o APT::Sandbox::User=root -o DPkg::Lock::Timeout=300 install "$@" >"$cache_dir/apt.log" 2>&1 || {
        tail -n 20 "$cache_dir/apt.log" >&2
        die "could not install $*: see $cache_dir/apt.log"
    }
}

# has_command NAME, has_module NAME, has_header: what a package is wanted for.
has_command() { command -v "$1" >/dev/null; }
has_package() { [ "$(dpkg-query -W -f='${db:Status-Status}' "$1" 2>/dev/null)" = installed ]; }
has_library() { "$system_python" -Sc 'import ctypes, sys; ctypes.CDLL(sys.argv[1])' "$1"; }
has_python() { is_usable_python "$system_python" && "$system_python" -c 'import ensurepip, venv'; }
has_python_headers() {
    [ -f "$("$system_python" -c 'import sysconfig; print(sysconfig.get_path("include"))')/Python.h" ]
}
has_fuse_headers() { has_command pkg-config && pkg-config --exists fuse3; }

missing=()
# want PACKAGE TEST...: remember PACKAGE as missing unless the TEST command succeeds.
want() {
    local package=$1
    shift
    [ "$1" != has_command ] || purpose[$package]="the program $2"
    "$@" >/dev/null 2>&1 || missing+=("$package")
}

# prefer PACKAGE TEST...: like `want`, for what sheepfs only runs slower without.
prefer() { ! has_apt || want "$@"; }

install_missing() {
    if [ ${#missing[@]} -gt 0 ]; then
        apt_install "${missing[@]}"
    fi
    missing=()
}

want_runtime() {
    # No package makes this Python newer. Without apt, it is named among all that is missing.
    if has_apt && has_command "$system_python" && ! is_usable_python "$system_python"; then
        die "$system_python is $("$system_python" --version 2>&1). Needs ${purpose[python3-venv]}"
    fi
    want python3-venv has_python
    want etcd-server has_command etcd
    if [ -e /dev/fuse ] || has_apt; then
        want fuse3 has_command fusermount3
    fi
    prefer libisal2 has_library libisal.so.2
}

want_compiler() {
    want python3-dev has_python_headers
    want gcc has_command gcc
    want libc6-dev test -f /usr/include/stdio.h
    prefer libxxhash-dev test -f /usr/include/xxhash.h
}

want_build() {
    want_compiler
    want pkg-config has_command pkg-config
    want libfuse3-dev has_fuse_headers
    # Other systems keep them elsewhere.
    ! has_apt || want ca-certificates test -s /etc/ssl/certs/ca-certificates.crt
}

want_test_tools() {
    want git has_command git
    want etcd-client has_command etcdctl
    want fio has_command fio
    # On any processor, for the machines of tests that boot nothing.
    want qemu-system-x86 has_command qemu-system-x86_64
    # A guest that boots runs this machine's programs.
    [ "$(uname -m)" != aarch64 ] || want qemu-system-arm has_command qemu-system-aarch64
    want qemu-utils has_command qemu-io
    # In this package or in qemu-utils, as the release of Debian has it.
    want qemu-system-common has_command qemu-storage-daemon
    want e2fsprogs has_command mkfs.ext4
    want cryptsetup-bin has_command cryptsetup
    want iproute2 has_command ip
    want iptables has_command iptables
    want xfsprogs has_command mkfs.xfs
    want btrfs-progs has_command mkfs.btrfs
    want sqlite3 has_command sqlite3
    want busybox-static has_package busybox-static
    want cpio has_command cpio
    want swtpm has_command swtpm
    # With Perl, for the plugin of Proxmox VE.
    want libfilesys-df-perl perl -MFilesys::Df -e 1
    # 5 MB. The tests start their own libvirtd; the one that Debian 13 starts has nothing to do.
    want libvirt-daemon has_package libvirt-daemon
    want libvirt-daemon-driver-qemu has_package libvirt-daemon-driver-qemu
    want libvirt-clients has_package libvirt-clients
    want virtinst has_command virt-clone
    want shellcheck has_command shellcheck
    want groff-base has_command groff
    want rsync has_command rsync
    want attr has_command setfattr
    want xz-utils has_command xz
    want bzip2 has_command bzip2
    want zstd has_command zstd
    want lz4 has_command lz4
    want zip has_command zip
}

want_slow_test_tools() {
    want restic has_command restic
    want borgbackup has_command borg
    # For a guest of libvirt with UEFI and a TPM.
    want ovmf has_package ovmf
    want swtpm-tools has_command swtpm_setup
    want debootstrap has_command debootstrap
    want mmdebstrap has_command mmdebstrap
    # What tools/package would install while tests run.
    want debhelper has_command dh
    want build-essential has_package build-essential
    want fakeroot has_command fakeroot
    want apt-utils has_command apt-ftparchive
    want gpg has_command gpg
    want gpg-agent has_command gpg-agent
    want systemd-container has_command systemd-nspawn
    # 120 MB with the browser that it drives, for the tests of the console alone.
    want chromium-driver has_command chromedriver
}

# install_for_tests quick|all|soak
# Only the virtual environment is a must: a test names what it lacks.
install_for_tests() {
    local step steps=(fetch_guest_kernel fetch_guest_agent fetch_prometheus fetch_seaweedfs fetch_minio)
    want_runtime
    want_test_tools
    if [ "$1" != quick ]; then
        want_slow_test_tools
        steps+=(fetch_kubernetes fetch_nfs_server fetch_mesh_tools fetch_user_mode_linux)
    fi
    if [ "$1" = soak ]; then
        want qemu-block-extra has_package qemu-block-extra
        steps+=(fetch_ceph)
    fi
    if [ "$(id -u)" = 0 ] || has_command sudo; then
        (install_missing) || say "Going on without: ${missing[*]}"
    else
        apt_updated=impossible
        [ ${#missing[@]} = 0 ] || say "Going on without what only root can install: ${missing[*]}"
    fi
    missing=()
    install_venv dev
    for step in "${steps[@]}"; do
        ("$step") || say "Going on without ${step#fetch_}"
    done
}

# What the virtual environment was made from. It is installed again when any of this changes.
venv_fingerprint() {
    {
        echo "$repo_dir $1"
        "$system_python" --version
        cat "$repo_dir/pyproject.toml" "$constraints"
    } | sha256sum
}

venv_is_current() {
    [ -x "$venv_dir/bin/python" ] &&
        [ "$(cat "$venv_dir/sheepfs-installed-$1" 2>/dev/null)" = "$(venv_fingerprint "$1")" ]
}

# install_venv WHAT: '' for what runs, 'ebs' for that and the API, 'dev' for all and the test tools.
install_venv() {
    install_python_packages "$1"
    build_kernels
}

# Compile the kernels whose source has changed.
build_kernels() {
    if has_apt; then
        want_compiler
        install_missing
    fi
    (cd "$repo_dir" && "$venv_dir/bin/python" -m sheepfs.kernels.build) && return 0
    ! has_apt || die "could not build the kernels: see the message above"
    say "Going on with slower Python code in place of the kernels"
}

# A venv that has more serves, too.
venv_serves() {
    venv_is_current "${1:-run}" || venv_is_current dev || { [ -z "$1" ] && venv_is_current ebs; }
}

install_python_packages() {
    local extra=$1 target=$repo_dir version options=()
    venv_serves "$extra" && return 0
    [ -z "$extra" ] || target="$repo_dir[$extra]"
    want_build
    install_missing
    is_usable_python "$system_python" || die "needs ${purpose[python3-venv]}"
    version=$("$system_python" --version)
    say "Installing packages for $version into $venv_dir (once)"
    # Without --clear, the environment would keep its links to the other Python.
    [ "$("$venv_dir/bin/python" --version 2>&1)" = "$version" ] || options=(--clear)
    "$system_python" -m venv "${options[@]}" "$venv_dir" ||
        die "could not make $venv_dir: remove it and try again"
    "$venv_dir/bin/pip" install -q --disable-pip-version-check -c "$constraints" -e "$target" ||
        die "pip could not install sheepfs: see its message above"
    venv_fingerprint "${extra:-run}" >"$venv_dir/sheepfs-installed-${extra:-run}"
}

# The guest of the boot test runs Debian's cloud kernel: unpacked into the cache, not installed.
fetch_guest_kernel() {
    local directory=$cache_dir/guest-kernel latest package
    compgen -G "$directory/boot/vmlinuz-*" >/dev/null && return 0
    apt_update
    latest=linux-image-cloud-$(dpkg --print-architecture)
    package=$({ apt-cache depends "$latest" || true; } |
        sed -n 's/^ *Depends: \(linux-image-[^ ]*\)$/\1/p' | head -n 1)
    if [ -n "$package" ]; then
        unpack_package "$package" "$directory"
    else
        case $latest in
        *-amd64 | *-arm64) die "apt knows no $latest (the guest's kernel)" ;;
        *) say "Debian has no $latest: tests that boot a guest are skipped" ;;
        esac
    fi
}

# For that guest, not for this machine. QEMU brings the libraries that it needs.
fetch_guest_agent() {
    [ -x "$cache_dir/qemu-guest-agent/usr/sbin/qemu-ga" ] && return 0
    apt_update
    unpack_package qemu-guest-agent "$cache_dir/qemu-guest-agent"
}

# The kernel of a whole host with dm-crypt. Debian builds it only for x86.
fetch_user_mode_linux() {
    [ "$(uname -m)" = x86_64 ] && [ ! -d "$cache_dir/user-mode-linux" ] || return 0
    apt_update
    unpack_package user-mode-linux "$cache_dir/user-mode-linux"
}

# A guest exports a mount by NFS. Installed, the server would start on this machine.
fetch_nfs_server() {
    local package
    for package in nfs-kernel-server libwrap0; do
        [ -d "$cache_dir/$package" ] && continue
        apt_update
        unpack_package "$package" "$cache_dir/$package"
    done
}

# A test runs the hardware guide's routed mesh. Installed, they would manage this machine's network.
fetch_mesh_tools() {
    local libssh
    [ -d "$cache_dir/mesh" ] && return 0
    apt_update
    libssh=$(apt-cache depends bird2 | grep -o 'libssh.*')
    unpack_packages "$cache_dir/mesh" bird2 "$libssh" ifupdown
}

# A test has a real Prometheus look at a cluster. Installed, it would start a service.
fetch_prometheus() {
    [ -x "$cache_dir/prometheus/usr/bin/prometheus" ] && return 0
    apt_update
    unpack_package prometheus "$cache_dir/prometheus"
}

# A test runs a pod. Installed, containerd would start a service; Debian has no kubelet.
fetch_kubernetes() {
    local directory=$cache_dir/kubernetes package
    if [ ! -e "$directory/complete" ]; then
        has_command micromamba || return 0
        say "Downloading Kubernetes for the tests"
        rm -rf "$directory"
        if ! micromamba create -q -y -p "$directory" --override-channels -c conda-forge \
            kubernetes-node=1.34 kubernetes-server=1.34 >&2; then
            say "could not download Kubernetes: its test is skipped"
            return 0
        fi
        touch "$directory/complete"
    fi
    for package in containerd runc; do
        [ -d "$cache_dir/$package" ] && continue
        apt_update
        unpack_package "$package" "$cache_dir/$package"
    done
}

# Backups are tested and measured against a real S3 server, of which Debian has no small one.
fetch_seaweedfs() { fetch_from_conda SeaweedFS seaweedfs=4.18; }

# For Object Lock, versions and credentials that cannot delete.
fetch_minio() { fetch_from_conda MinIO minio-server=2025.01.20.14.49.07; }

# fetch_from_conda NAME PACKAGE: have a program in the cache, under its name in lower case.
fetch_from_conda() {
    local directory=$cache_dir/${1,,}
    [ ! -e "$directory/complete" ] && has_command micromamba || return 0
    say "Downloading $1"
    rm -rf "$directory"
    if micromamba create -q -y -p "$directory" --override-channels -c conda-forge "$2" >&2; then
        touch "$directory/complete"
    else
        rm -rf "$directory"
        say "could not download $1: what needs it is skipped"
    fi
}

# For `tools/bench workloads --beside-ceph`. Installed, Ceph would add services, lvm2 and sudo.
fetch_ceph() {
    local programs=(ceph-mon ceph-osd ceph-base ceph-common) plan libraries
    [ -x "$cache_dir/ceph/usr/bin/ceph-osd" ] && return 0
    has_apt || die "--beside-ceph needs apt, to download Debian's packages of Ceph"
    apt_update
    plan=$(apt-get --simulate --no-install-recommends install "${programs[@]}") ||
        die "apt cannot provide ${programs[*]}"
    mapfile -t libraries < <(awk '$1 == "Inst" && $2 ~ /^(lib|python3-)/ { print $2 }' <<<"$plan")
    unpack_packages "$cache_dir/ceph" "${programs[@]}" "${libraries[@]}"
}

# unpack_package PACKAGE DIRECTORY: have a package's files there, without installing it.
unpack_package() { unpack_packages "$2" "$1"; }

# unpack_packages DIRECTORY PACKAGE...: the same for several packages.
unpack_packages() {
    local directory=$1 archive
    shift
    say "Downloading $* for the tests"
    rm -rf "$directory.part"
    mkdir -p "$directory.part"
    (
        cd "$directory.part" && apt-get -q -o APT::Sandbox::User=root download "$@" >&2 || exit
        for archive in ./*.deb; do
            dpkg -x "$archive" . && rm -f "$archive" || exit
        done
    ) || die "could not download and unpack $*"
    rm -rf "$directory"
    mv "$directory.part" "$directory"
}
