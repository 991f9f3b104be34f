# shellcheck shell=bash
# The payload is the overlay layer that adds Muster's installed package to an image.

# Prints the payload directory of an image: payload_dir IMAGE
payload_dir() { printf '%s/payload/%s' "$lab_dir" "${1##*/}"; }

# Creates one read-only layer per image, shared by its machines: payload_make COUNT WITH
payload_make() {
    local count=$1 with=$2 binary image payload
    [ "$with" = nothing ] || binary=$(payload_binary) || exit 1
    mkdir -p "$lab_dir/payload"
    for image in "${images[@]}"; do
        payload=$(payload_dir "$image")
        [ ! -d "$payload" ] || continue # a release may be named twice
        [ "$with" = nothing ] || locked payload_from_cache "$binary" "$image" "$payload"
        mkdir -p "$payload/etc"
        payload_hosts "$count" >"$payload/etc/hosts"
    done
    rm -rf "$lab_dir/packages"
}

# Number of installed packages that the cache keeps; the least recently used go first.
payload_cache_size=4

# Makes a payload of hard links into the cache, so that evicting an entry harms no running lab. The caller holds the
# lock of all labs: payload_from_cache BINARY IMAGE PAYLOAD
payload_from_cache() {
    local cache=$MUSTER_LAB_DIR/cache entry
    entry=$cache/${2##*/}-$(payload_cache_key "$1")
    if [ ! -d "$entry" ]; then
        [ -d "$lab_dir/packages" ] || "$checkout/packaging/deb" --uncompressed "$1" "$lab_dir/packages" >/dev/null
        mkdir -p "$cache" "$3"
        payload_install "$lab_dir"/packages/muster_*.deb "$2" "$3"
        mv "$3" "$entry"
    fi
    touch "$entry"
    cp -al "$entry" "$3"
    find "$cache" -mindepth 1 -maxdepth 1 -printf '%T@ %f\n' | sort -rn | tail -n "+$((payload_cache_size + 1))" |
        while read -r _ entry; do
            # Renamed first: an interrupted removal must not leave half an entry.
            mv "$cache/$entry" "$lab_dir/evicted"
            rm -rf "$lab_dir/evicted"
        done
}

# Prints a checksum of everything that the package is made from: payload_cache_key BINARY
payload_cache_key() {
    {
        cksum <"$1"
        (cd "$checkout" && find Cargo.toml contrib/{alerts,dashboards,examples,lib/payload.sh} packaging units -type f -exec cksum {} + | sort)
    } | sha256sum | cut -c 1-16
}

payload_hosts() {
    local i
    echo "127.0.0.1 localhost"
    for ((i = 1; i <= $1; i++)); do
        echo "$(machine_address "$i") m$i"
    done
}

# Prints the binary to install: MUSTER_BIN, or else the newer of the demo and release builds.
payload_binary() {
    local binary=${MUSTER_BIN:-} profile
    if [ -z "$binary" ]; then
        for profile in demo release; do
            if [ "$checkout/target/$profile/muster" -nt "${binary:-/nowhere}" ]; then
                binary=$checkout/target/$profile/muster
            fi
        done
    fi
    [ -n "$binary" ] || die "cannot find target/demo/muster or target/release/muster; build one with \"cargo build --profile demo\", or name one in MUSTER_BIN"
    [ -x "$binary" ] || die "$binary is not an executable file"
    echo "$binary"
}

# Installs the package into an overlay of the image, so that all changes end up in the payload:
# payload_install PACKAGE IMAGE PAYLOAD
payload_install() {
    mkdir -p "$lab_dir/install"/{root,work}
    # The mount disappears when the inner shell exits.
    # shellcheck disable=SC2016 # expanded by the inner shell
    unshare --mount --propagation private bash -euc '
        mount -t overlay overlay -o "lowerdir=$1,upperdir=$2,workdir=$3/work" "$3/root"
        dpkg --root="$3/root" --force-unsafe-io --install "$4"
    ' install "$2" "$3" "$lab_dir/install" "$1" >"$lab_dir/install.log" 2>&1 ||
        { cat "$lab_dir/install.log" >&2; die "cannot install the package"; }
    rm -rf "$lab_dir/install"
}
