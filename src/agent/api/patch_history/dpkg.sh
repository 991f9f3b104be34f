#!/bin/sh
# Prints the changes in dpkg's logs since the Unix time $1, with the CVE ids from the installed changelogs.
# mod.rs describes the output. Takes no lock, and writes only temporary files.
set -eu
root=${DPKG_ROOT:-}
export LC_ALL=C DPKG_ADMINDIR="${DPKG_ADMINDIR:-$root/var/lib/dpkg}"

fail() {
    echo "$*" >&2
    exit 2
}

case ${1:-} in '' | *[!0-9]*) fail "usage: $0 UNIX_SECONDS" ;; esac
since=$1
native=$(dpkg --print-architecture)
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT

# Prints the names of the logs, oldest first. logrotate appends a number or a date.
log_files() {
    {
        printf '%s\n' "$root"/var/log/dpkg.log.[0-9]* | sort -Vr
        printf '%s\n' "$root"/var/log/dpkg.log-[0-9]* "$root/var/log/dpkg.log"
    } | while read -r file; do [ ! -f "$file" ] || echo "$file"; done
}

print_log() {
    case $1 in
        *.gz) gzip -cd ;;
        *.xz) xz -cd ;;
        *.bz2) bzip2 -cd ;;
        *.zst) zstd -cd ;;
        *) cat ;;
    esac <"$1" >"$tmp/part" || fail "cannot read $1"
    # A crash may leave null bytes and a torn line.
    tr -d '\0' <"$tmp/part" >"$tmp/text"
    [ ! -s "$tmp/text" ] || grep -E '^[0-9]{4}(-[0-9]{2}){2} [0-9]{2}(:[0-9]{2}){2} [a-z]+ ' "$tmp/text" || fail "$1 is not a log of dpkg"
}

# Prints "PACKAGE VERSION SOURCE SOURCE_VERSION CHANGELOG" for each package on the disk. Packages may share a changelog by links.
installed_packages() {
    dpkg-query -Wf '${db:Status-Status} ${Package}:${Architecture} ${Version} ${source:Package} ${source:Version}\n' >"$tmp/status"
    awk '!/^(not-installed|config-files) / { print $2, $3, $4, $5 }' "$tmp/status" >"$tmp/packages"
    while read -r package _; do
        doc=$root/usr/share/doc/${package%:*}
        if [ -f "$doc/changelog.Debian.gz" ]; then echo "$doc/changelog.Debian.gz"; else echo "$doc/changelog.gz"; fi
    done <"$tmp/packages" | xargs -r -d '\n' realpath -m >"$tmp/changelogs"
    paste -d ' ' "$tmp/packages" "$tmp/changelogs"
}

# Functions for the awk programs. `compare` orders versions as deb-version(7) does, without a process for each pair.
functions='
    function short_name(package) { sub(":(all|" native ")$", "", package); return package }
    function weight(text) {
        if (text !~ /^[^0-9]/) return 0
        return text ~ /^~/ ? -1 : index("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz+-.:", substr(text, 1, 1))
    }
    function digits(text) { return match(text, /^[0-9]+/) ? substr(text, 1, RLENGTH) : "" }
    function compare_part(a, b,    order) {
        while (!order && a b != "") {
            if (weight(a) || weight(b)) { order = weight(a) - weight(b); a = substr(a, 2); b = substr(b, 2) }
            else { order = digits(a) - digits(b); sub(/^[0-9]+/, "", a); sub(/^[0-9]+/, "", b) }
        }
        return order + 0
    }
    function split_version(version, parts) {
        parts[1] = version ~ /^[0-9]+:/ ? digits(version) : ""
        sub(/^[0-9]+:/, "", version)
        parts[3] = match(version, /-[^-]*$/) ? substr(version, RSTART + 1) : ""
        sub(/-[^-]*$/, "", version)
        parts[2] = version
    }
    function compare(a, b,    first, second, n, order) {
        split_version(a, first); split_version(b, second)
        for (n = 1; n <= 3 && !order; n++) order = compare_part(first[n], second[n])
        return order
    }'

# Prints "TIME PACKAGE OLD NEW BASE OWNER" for each completed change, and writes the time of the first entry to "begins".
# The change brings the fixes after version BASE ("-" for none, "?" if unknown). The package OWNER has the changelog.
completed_changes() {
    awk -v native="$native" -v since="$since" -v begins="$tmp/begins" "$functions"'
        # An hour repeats when daylight saving time ends. Takes the first reading that does not precede the previous entry.
        function unix_time(text,    fields, guess, time, found) {
            fields = text; gsub(/[-:]/, " ", fields); guess = mktime(fields)
            for (time = guess + 3600; time >= guess - 3600; time -= 1800)
                if (strftime("%Y-%m-%d %H:%M:%S", time) == text && (!found || time >= now)) found = time
            return found ? found : guess
        }
        # Each kernel is a package of its own. Those of one flavour count as versions of each other.
        function family(package) {
            if (package ~ /^(linux-(image|modules|binary)|(proxmox|pve)-kernel)-/) sub(/-[0-9]+\.[0-9]+\.[0-9][^-]*(-[0-9]+)?/, "-*", package)
            return package
        }
        # Notes that the machine had a version from the change numbered `row` on.
        function remember(package, version, row,    name) {
            name = family(package)
            if (version != "-") { had[name, ++versions[name]] = version; had_from[name, versions[name]] = row }
        }
        function previous_version(package, new, row,    name, n, best) {
            name = family(package)
            for (n = 1; n <= versions[name]; n++)
                if (had_from[name, n] < row && compare(had[name, n], new) <= 0 && (best == "" || compare(had[name, n], best) > 0))
                    best = had[name, n]
            return best != "" ? best : name == package ? "-" : "?"
        }
        function complete(package, version) {
            if (package in unfinished && version != current[package]) {
                changes[++count] = sprintf("%.0f", now) " " package " " current[package] " " version
                remember(package, version, count)
            }
            current[package] = version; delete unfinished[package]
        }
        FILENAME ~ /installed$/ {
            package = short_name($1); installed[package] = $2 ""; name = family(package)
            if (!(name in newest) || compare($2, installed[newest[name]]) > 0) newest[name] = package
            next
        }
        $1 " " $2 != stamp { stamp = $1 " " $2; now = unix_time(stamp); if (FNR == 1) printf "%.0f\n", now >begins }
        NF != 6 || $3 !~ /^(install|upgrade|remove|disappear|status)$/ { next }
        {
            package = short_name($3 == "status" ? $5 : $4)
            # For "install", dpkg names the version whose configuration files were left.
            version = $3 == "install" || $4 ~ /^(not-installed|config-files)$/ ? "-" : ($3 == "status" ? $6 : $5) ""
            if (!(package in current)) remember(package, version, 0)
            if ($3 == "status" && (version == "-" || $4 ~ /^(installed|triggers-)/)) complete(package, version)
            # Until a change is complete, the last configured version stays current.
            else if (!(package in unfinished)) { current[package] = version; unfinished[package] }
        }
        END {
            for (package in installed) if (!(package in current)) remember(package, installed[package], 0)
            for (row = 1; row <= count; row++) {
                split(changes[row], field, " "); package = field[2]; old = field[3]; new = field[4]
                if (field[1] + 0 < since + 0) continue
                base = new == "-" ? "-" : old == "-" ? previous_version(package, new, row) : old
                if (base !~ /^[-?]$/ && compare(base, new) >= 0) base = "-"
                print changes[row], base, (package in installed || !(family(package) in newest) ? package : newest[family(package)])
            }
        }' "$tmp/installed" "$tmp/log"
}

# Prints "TIME ROW PACKAGE OLD NEW" for each change, and the same followed by each id. The id "unknown" marks an incomplete list.
changes_with_ids() {
    awk -v native="$native" "$functions"'
        function quoted(text) { gsub(/[^A-Za-z0-9]/, "\\\\&", text); return text }
        # Fills `version` and `ids` by entry, newest first, and `position` by version. A rebuild (+b1) has a file of its own.
        function read_changelog(path,    rebuild, command, line, word, rest) {
            entries = is_wrapper = 0; split("", position); split("", name)
            rebuild = path; sub(/[^\/]*$/, "changelog.Debian." native ".gz", rebuild)
            command = "gzip -cd " quoted(rebuild) " 2>/dev/null; exec gzip -cd " quoted(path) " 2>/dev/null"
            while ((command | getline line) > 0) {
                if (line ~ /^[a-z0-9][-a-z0-9+.]* \([^ ()]+\) .*;/) {
                    split(line, word, /[ ()]+/); version[++entries] = word[2] ""; name[word[1]]; ids[entries] = ""
                    if (!(word[2] in position)) position[word[2]] = entries
                    # Ubuntu lists the fixes of a kernel only in the changelog of its modules.
                    if (entries == 1) is_wrapper = word[1] ~ /^linux-(signed|meta)/
                } else if (entries == 1 && sub(/^  \* Sign kernel from [^ ]+ /, "", line)) {
                    version[1] = line ""; position[line] = 1; is_wrapper = 0
                } else for (; match(line, /CVE-[0-9][0-9][0-9][0-9]-[0-9][0-9][0-9][0-9]+/); line = substr(line, RSTART + RLENGTH))
                    ids[entries] = ids[entries] " " substr(line, RSTART, RLENGTH)
            }
            if (close(command)) split("", name)
        }
        # Returns the version under which the changelog has a version of `package`, or "?". If the installed package and
        # its source have different versions, such as 1:2.38-5 and 2.38-5, earlier ones are taken to differ in the same way.
        function source_version(package, wanted,    from, to, i, j) {
            from = binary[package]; to = source[package]; sub(/\+b[0-9]+$/, "", from)
            if (from == to || from in position) { if (!(wanted in position)) sub(/\+b[0-9]+$/, "", wanted); return wanted }
            sub(/\+b[0-9]+$/, "", wanted)
            i = length(from); j = length(to)
            while (i && j && substr(from, i, 1) == substr(to, j, 1)) { i--; j-- }
            while (substr(from, i + 1, 1) ~ /[0-9]/ && (substr(from, 1, i) ~ /[0-9]$/ || substr(to, 1, j) ~ /[0-9]$/)) { i++; j++ }
            to = substr(to, 1, j) substr(wanted, i + 1)
            return substr(wanted, 1, i) == substr(from, 1, i) && to in position ? to : "?"
        }
        # Returns the position of the newest entry that `wanted` contains. Entries are not always in the order of their versions.
        function find(wanted,    original, n) {
            if (wanted in position) return position[wanted]
            original = wanted
            if (sub(/~(deb|bpo)[0-9][^~-]*$/, "", original) && original in position) return position[original]
            for (n = 1; n <= entries && compare(version[n], wanted) > 0; n++) continue
            return n
        }
        function print_ids(change, base, new, owner,    first, end, n, id, list) {
            new = source_name[owner] in name ? source_version(owner, new) : "?"
            if (new == "?") { print change, "unknown"; return }
            if (base != "?") base = source_version(owner, base)
            first = find(new); end = base == "?" ? first + (new in position) : find(base)
            for (n = first; n < end; n++) for (id = split(ids[n], list, " "); id; id--) print change, list[id]
            if (base == "?" || !(new in position) || end > entries || end < first || is_wrapper) print change, "unknown"
        }
        FILENAME ~ /installed$/ {
            package = short_name($1); binary[package] = $2 ""; source_name[package] = $3; source[package] = $4 ""
            changelog[package] = substr($0, length($1 $2 $3 $4) + 5)
            next
        }
        { change[FNR] = $1 " " FNR " " $2 " " $3 " " $4; record[FNR] = $0; print change[FNR] }
        $5 != "-" { if ($6 in changelog) rows[changelog[$6]] = rows[changelog[$6]] " " FNR; else print change[FNR], "unknown" }
        END {
            for (path in rows) {
                read_changelog(path)
                for (n = split(rows[path], row, " "); n; n--) { $0 = record[row[n]]; print_ids(change[row[n]], $5 "", $4 "", $6) }
            }
        }' "$tmp/installed" "$tmp/changes"
}

log_files >"$tmp/files"
read -r oldest <"$tmp/files" || fail "dpkg has no log: $root/var/log/dpkg.log does not exist"
while read -r file; do print_log "$file"; done <"$tmp/files" >"$tmp/log"
# Images may come with an empty log. It shows that nothing has changed since it was emptied.
[ -s "$tmp/log" ] || stat -L -c %Y "$oldest" >"$tmp/begins"
installed_packages >"$tmp/installed"
completed_changes >"$tmp/changes"
changes_with_ids >"$tmp/ids"
sort -u -k1,1n -k2,2n -k6 -o "$tmp/ids" "$tmp/ids"
printf 'begins\t%s\n' "$(cat "$tmp/begins")"
awk 'function end_line() { if (row) print (has_ids ? "" : "-") }
    NF == 5 { end_line(); row = $2; has_ids = 0; printf "change\t%s\t%s\t%s\t%s\t", $1, $3, $4, $5; next }
    { printf "%s%s", (has_ids++ ? "," : ""), ($6 == "unknown" ? "?" : $6) } END { end_line() }' "$tmp/ids"
