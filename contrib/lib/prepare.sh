# shellcheck shell=bash
# Builds the binary and the machine image in parallel for contrib/demo.

# Process groups of the running builds. prepare_end terminates them on an early exit.
preparing=()

# Starts a command in its own process group, with its output in a file: prepare_start FILE COMMAND...
# Sets "started" to its process ID.
prepare_start() {
    local log=$1
    shift
    set -m
    "$@" </dev/null >"$log" 2>&1 &
    started=$!
    set +m
    preparing+=("$started")
}

prepare_end() {
    local group
    for group in "${preparing[@]}"; do
        kill -TERM -- "-$group" 2>/dev/null || true
        wait "$group" 2>/dev/null || true
    done
    preparing=()
}

# Prints the end of a failed step's log and exits: prepare_failed STEP FILE
prepare_failed() {
    prepare_end
    printf '\n%s failed; last lines of output:\n' "$1" >&2
    tr '\r' '\n' <"$2" | grep -vE '^ *Building \[' | tail -n 40 >&2
    exit 1
}

# Builds the binary and the image, each only with "yes": prepare BINARY IMAGE
prepare() {
    local build='' image='' end_of_build=- with_image=$2
    if [ "$1" = yes ]; then
        prepare_tools
        say "Building Muster"
        # Force cargo's progress bar into the log, where prepare_crates reads it.
        prepare_start "$work/build.log" env CARGO_TERM_PROGRESS_WHEN=always CARGO_TERM_PROGRESS_WIDTH=120 \
            cargo build --profile demo --locked --bin muster --no-default-features --features ring
        build=$started
    fi
    if [ "$with_image" = yes ]; then
        say "Building the machine image"
        prepare_start "$work/image.log" contrib/lab image
        image=$started
    fi
    local said=-100
    while [ -n "$build$image" ]; do
        if [ -n "$build" ] && ! kill -0 "$build" 2>/dev/null; then
            wait "$build" || prepare_failed "the build" "$work/build.log"
            build='' end_of_build="done after $SECONDS s"
        fi
        if [ -n "$image" ] && ! kill -0 "$image" 2>/dev/null; then
            wait "$image" || prepare_failed "building the image" "$work/image.log"
            image=''
        fi
        # Update one line on a terminal; otherwise print a line every 15 s.
        if [ -t 1 ]; then
            printf '\r\e[K%s' "$(prepare_progress)"
        elif [ $((SECONDS - said)) -ge 15 ] || [ -z "$build$image" ]; then
            prepare_progress
            said=$SECONDS
        fi
        [ -z "$build$image" ] || sleep 0.5
    done
    [ ! -t 1 ] || echo
    preparing=()
}

# Prints the progress of both builds on one line. Reads the local variables of "prepare".
prepare_progress() {
    local words="  $SECONDS s"
    if [ -n "$build" ]; then
        words+="  binary: $(prepare_crates)"
    elif [ "$end_of_build" != - ]; then
        words+="  binary: $end_of_build"
    fi
    if [ -n "$image" ]; then
        words+="  image: $(prepare_step)"
    elif [ "$with_image" = yes ]; then
        words+="  image: done"
    fi
    printf '%s\n' "$words"
}

# Prints the number of built and total crates, or "fetching crates" before the build starts.
prepare_crates() {
    local last
    last=$(tr '\r' '\n' <"$work/build.log" | grep -oE '[0-9]+/[0-9]+: ' | tail -n 1) || true
    if [ -n "$last" ]; then
        echo "${last%: } crates"
    else
        echo "fetching crates"
    fi
}

# Prints the image build's latest message, shortened.
prepare_step() {
    local last
    last=$(tr '\r' '\n' <"$work/image.log" | grep -E '^(lab|I): ' | tail -n 1) || true
    last=${last#*: }
    echo "${last:-waiting}" | cut -c 1-50
}

# Checks for cargo and installs a linker if there is none.
prepare_tools() {
    export PATH=$PATH:${CARGO_HOME:-$HOME/.cargo}/bin
    command -v cargo >/dev/null || { echo "demo: cannot find cargo; install Rust, see https://rustup.rs" >&2; exit 1; }
    if ! command -v cc >/dev/null; then
        say "Installing a linker with apt-get"
        apt_install gcc libc6-dev
    fi
}
