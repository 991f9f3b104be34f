#!/bin/sh
# Prints the changes in the history of dnf 4 and 5 since the Unix time $1, with the CVE ids from the installed changelogs and
# the cached advisories. mod.rs describes the output. Does not run dnf, which needs to write logs and locks.
set -eu
root=${MUSTER_PATCH_ROOT:-}
export LC_ALL=C

fail() {
    echo "$*" >&2
    exit 2
}

case ${1:-} in '' | *[!0-9]*) fail "usage: $0 UNIX_SECONDS" ;; esac
since=$1
native=$(uname -m)
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT

# Both queries return "TIME TRANSACTION IS_DONE add|replace|remove NAME ARCH VERSION". The numbers are the enums of libdnf.
evr="CASE WHEN epoch > 0 THEN epoch || ':' ELSE '' END || version || '-' || rpm.release"
dnf4_query="SELECT max(dt_begin, ifnull(dt_end, 0)), 'dnf4-' || trans.id, trans.state = 1 AND item.state = 1,
        CASE WHEN item.action = 8 THEN 'remove' WHEN item.action IN (3, 5, 7, 10) THEN 'replace' ELSE 'add' END, name, arch, $evr
    FROM trans JOIN trans_item item ON trans_id = trans.id JOIN rpm USING (item_id)
    WHERE item.action <= 10 ORDER BY trans.id, item.id"
dnf5_query="SELECT max(dt_begin, ifnull(dt_end, 0)), 'dnf5-' || trans.id, state.name = 'Ok',
        CASE verb.name WHEN 'Remove' THEN 'remove' WHEN 'Replaced' THEN 'replace' ELSE 'add' END, pkg_name.name, arch.name, $evr
    FROM trans JOIN trans_item item ON trans_id = trans.id JOIN rpm USING (item_id)
        JOIN trans_state state ON state.id = trans.state_id JOIN trans_item_action verb ON verb.id = action_id
        JOIN pkg_name ON pkg_name.id = name_id JOIN arch ON arch.id = arch_id
    WHERE verb.name IN ('Install', 'Upgrade', 'Downgrade', 'Reinstall', 'Remove', 'Replaced') ORDER BY trans.id, item.id"

# SQLite locks and writes even to read, so it gets a copy. A copy made during a write may be inconsistent.
copy_database() {
    for _ in 1 2 3 4 5; do
        rm -f "$tmp"/history.sqlite*
        before=$(stat -c '%n %s %y' "$1"*)
        if cp "$1" "$tmp/history.sqlite" && { [ ! -e "$1-wal" ] || cp "$1-wal" "$tmp/history.sqlite-wal"; } &&
            [ "$before" = "$(stat -c '%n %s %y' "$1"*)" ]; then return 0; fi
        sleep 0.2
    done
    return 1
}

# query DATABASE SQL
query() {
    [ -f "$1" ] || return 0
    stat -c %Y "$1" >>"$tmp/modified"
    copy_database "$1" || fail "cannot copy $1"
    if python=$(command -v /usr/libexec/platform-python || command -v python3); then
        "$python" -I -c 'import sqlite3, sys
for row in sqlite3.connect(sys.argv[1]).execute(sys.argv[2]): print(*row)' "$tmp/history.sqlite" "$2"
    else
        command -v sqlite3 >/dev/null || fail "reading the history of dnf needs python3 or sqlite3; run: dnf install sqlite"
        sqlite3 -init /dev/null -separator ' ' "$tmp/history.sqlite" "$2"
    fi || fail "cannot read $1"
}

# Checking the digest and signature of each installed package would only cost time.
query_rpm() { rpm --query --nosignature --nodigest "$@"; }

# Functions for the awk programs. `compare` orders versions as rpm does, without a process for each pair.
functions='
    function short_name(name, arch) { return arch == "noarch" || index(arch, native) == 1 ? name : name "." arch }
    function segment(text) { return match(text, /^([0-9]+|[A-Za-z]+|[~^])/) ? substr(text, 1, RLENGTH) : "" }
    function rank(text) { return text == "~" ? 0 : text == "" ? 1 : text == "^" ? 2 : text ~ /^[0-9]/ ? 4 : 3 }
    function compare_part(a, b,    x, y, order) {
        do {
            sub(/^[^0-9A-Za-z~^]+/, "", a); x = segment(a); a = substr(a, length(x) + 1)
            sub(/^[^0-9A-Za-z~^]+/, "", b); y = segment(b); b = substr(b, length(y) + 1)
            order = rank(x) != rank(y) ? rank(x) - rank(y) : rank(x) == 4 ? x - y : (x > y) - (x < y)
        } while (!order && x != "")
        return order
    }
    function compare(a, b,    first, second, n, order) {
        split((a ~ /:/ ? "" : "0:") a, first, /[-:]/); split((b ~ /:/ ? "" : "0:") b, second, /[-:]/)
        for (n = 1; n <= 3 && !order; n++) order = compare_part(first[n] "", second[n] "")
        return order
    }
    function find_ids(text,    list) {
        for (; match(text, /CVE-[0-9][0-9][0-9][0-9]-[0-9][0-9][0-9][0-9]+/); text = substr(text, RSTART + RLENGTH))
            list = list " " substr(text, RSTART, RLENGTH)
        return list
    }
    function print_ids(change, list,    id, n) { for (n = split(list, id, " "); n; n--) print change, id[n] }'

# Prints "TIME ROW PACKAGE OLD NEW BASE OWNER" for each completed change. The change brings the fixes after version BASE
# ("-" for none, "?" if unknown). OWNER is the installed package that has the changelog, or "-".
completed_changes() {
    awk -v native="$native" -v since="$since" -v begins="$begins" "$functions"'
        function remember(name, evr, from) { had[name, ++versions[name]] = evr; had_from[name, versions[name]] = from }
        # Kernels are installed side by side. A new one brings the fixes since the highest version that the machine had before.
        function previous_version(name, new, when,    n, best) {
            for (n = 1; n <= versions[name]; n++)
                if (had_from[name, n] < when && compare(had[name, n], new) <= 0 && (best == "" || compare(had[name, n], best) > 0))
                    best = had[name, n]
            return best != "" ? best : name ~ /^kernel/ ? "?" : "-"
        }
        function print_change(when, row, name, old, new, base) {
            if (when < since + 0 || old == new) return
            if (base == "") base = new == "-" ? "-" : old == "-" ? previous_version(name, new, row) : old
            if (base !~ /^[-?]$/ && compare(base, new) >= 0) base = "-"
            print when, row, name, old, new, base, (name in owner ? owner[name] : "-")
        }
        FILENAME ~ /installed$/ {
            if ($2 == "gpg-pubkey") next
            name = short_name($2, $3); installed[name, $4] = present[name, $4] = $1
            if (!(name in owner) || compare($4, newest[name]) > 0) { newest[name] = $4; owner[name] = $2 "-" $4 "." $3 }
            next
        }
        (name = short_name($5, $6)) && !seen[$2, $4 == "add", name, $7]++ {
            time[++count] = $1; action[count] = $4; package[count] = name; version[count] = $7 ""; group[count] = $2 " " name
            if (!$3) has_failed[group[count]]
            if ($4 == "add") addition[group[count]] = count
            if ($4 == "replace") replaced[group[count]] = count
        }
        END {
            # A failed transaction may have changed some packages. Going back from the installed ones shows which.
            for (n = count; n; n--) {
                key = package[n] SUBSEP version[n]
                if (action[n] == "replace" && group[n] in addition) continue
                if (group[n] in has_failed && (action[n] == "add" ? !(key in present) || present[key] > time[n] : key in present)) {
                    is_skipped[n] = 1
                    if (group[n] in replaced) present[package[n], version[replaced[group[n]]]] += 0
                } else if (action[n] != "add") present[key] = 0
                else { delete present[key]; if (group[n] in replaced) present[package[n], version[replaced[group[n]]]] = 0 }
            }
            for (key in present) { split(key, part, SUBSEP); if (present[key] < begins + 0) remember(part[1], part[2], 0) }
            for (n = 1; n <= count; n++) {
                name = package[n]
                if (action[n] == "replace" && group[n] in addition) continue
                old = action[n] != "add" ? version[n] : group[n] in replaced ? version[replaced[group[n]]] : "-"
                if (is_skipped[n]) { if (old != "-") last[name] = old; continue }
                new = action[n] == "add" ? version[n] : "-"
                print_change(time[n], n, name, old, new)
                delete recorded[name, old]
                if (new != "-") { remember(name, new, n); recorded[name, new]; last[name] = new }
                else if (!(name in last) || last[name] == old) last[name] = "-"
            }
            # rpm keeps only the time of installation. The previous version is known only if the history has the package.
            for (key in installed) {
                split(key, part, SUBSEP); name = part[1]
                if (key in recorded || installed[key] < begins + 0) continue
                old = name in last && !((name, last[name]) in installed) ? last[name] : "-"
                print_change(installed[key], ++count, name, old, part[2] "", name in last ? "" : "?")
            }
        }' "$tmp/installed" "$tmp/history"
}

# Prints "TIME ROW PACKAGE OLD NEW ID" for each id in the changelogs. The id "unknown" marks an incomplete list.
ids_from_changelogs() {
    owners=$(awk '$6 != "-" && $7 != "-" && !seen[$7]++ { print $7 }' "$tmp/changes")
    : >"$tmp/changelogs"
    # shellcheck disable=SC2086 # one word per package
    [ -z "$owners" ] || query_rpm --qf '@package %{NAME} %{ARCH} %{EVR}\n[@entry %{CHANGELOGNAME}\n%{CHANGELOGTEXT}\n]' $owners \
        >"$tmp/changelogs" || fail "rpm cannot read the changelogs"
    awk -v native="$native" "$functions"'
        # Changelogs often leave out the epoch and the tag of the distribution: 1:3.0.7-25.el9_3.1 is 3.0.7-25.1 there.
        function plain(evr) {
            sub(/^[0-9]+:/, "", evr); sub(/\.module[+_].*/, "", evr); sub(/\.(el|fc|amzn)[0-9]+(_[0-9]+)*/, "", evr)
            return evr ""
        }
        # Returns the position of the newest entry that `wanted` contains. Some entries name no version.
        function find(wanted,    n) {
            if (wanted in position) return position[wanted]
            for (n = 1; n <= entries && (version[n] == "" || compare(version[n], wanted) > 0); n++) continue
            return n
        }
        function finish_package(    row, n, change, first, end, entry, is_complete) {
            for (n = split(rows[package], row, " "); n; n--) {
                $0 = record[row[n]]; change = $1 " " $2 " " $3 " " $4 " " $5
                first = $5 "" == installed ? 1 : find(plain($5))
                end = $6 == "?" ? find(plain($5)) + (plain($5) in position) : find(plain($6))
                for (entry = first; entry < end && entry <= entries; entry++) print_ids(change, ids[entry])
                is_complete = $6 != "?" && plain($5) in position && first <= end && end <= entries
                if (!is_complete || first > 1 && version[first - 1] == "") print change, "unknown"
            }
            entries = 0; split("", position)
        }
        FILENAME ~ /changes$/ {
            if ($6 != "-" && $7 == "-") print $1, $2, $3, $4, $5, "unknown"
            else if ($6 != "-") { record[FNR] = $0; rows[$3] = rows[$3] " " FNR }
            next
        }
        /^@package / { name = short_name($2, $3); evr = $4; finish_package(); package = name; installed = evr ""; next }
        /^@entry / {
            evr = $NF; sub(/.*>-?/, "", evr); gsub(/[][]/, "", evr)
            version[++entries] = evr ~ /^[0-9]/ ? plain(evr) : ""; ids[entries] = ""
            if (!(version[entries] in position)) position[version[entries]] = entries
            next
        }
        /CVE-/ { ids[entries] = ids[entries] find_ids($0) }
        END { finish_package() }' "$tmp/changes" "$tmp/changelogs"
}

# Prints the cached advisories with one XML tag per line, and "@unreadable" for a file that it cannot unpack.
advisories() {
    for cache in "$root"/var/cache/dnf "$root"/var/cache/libdnf5 "$root"/var/cache/muster-patch/*/cache; do
        for file in "$cache"/*/repodata/*updateinfo*.xml*; do [ ! -f "$file" ] || stat -c '%s/%n' "$file"; done
    done | awk -F / '!seen[$1, $(NF - 2), $NF]++' | while IFS=/ read -r _ file; do
        case $file in
            *.gz) gzip -cd "$file" ;;
            *.xz) xz -cd "$file" ;;
            *.bz2) bzip2 -cd "$file" ;;
            *.zst) zstd -cd "$file" ;;
            *.zck) unzck --stdout "$file" ;;
            *) cat "$file" ;;
        esac || echo '<@unreadable'
    done | tr '<' '\n' | grep -aE '^(update[ >]|/update>|package |@unreadable)|CVE-'
}

# Prints the ids in the advisories, in the same form. Fedora names them only in titles and descriptions.
ids_from_advisories() {
    advisories | awk -v native="$native" "$functions"'
        function attribute(key) {
            return match($0, " " key "=[\"\047][^\"\047]*") ? substr($0, RSTART + length(key) + 3, RLENGTH - length(key) - 3) : ""
        }
        FILENAME ~ /changes$/ {
            if ($6 != "-") { change[FNR] = $1 " " $2 " " $3 " " $4 " " $5; new[FNR] = $5; base[FNR] = $6; rows[$3] = rows[$3] " " FNR }
            next
        }
        /^@unreadable/ { for (n in change) print change[n], "unknown" }
        /^update[ >]/ { ids = ""; split("", fixed) }
        /CVE-/ { ids = ids find_ids($0) }
        /^package / && (name = short_name(attribute("name"), attribute("arch"))) in rows {
            fixed[name, attribute("epoch") + 0 ":" attribute("version") "-" attribute("release")]
        }
        /^\/update>/ && ids != "" {
            for (key in fixed) {
                split(key, part, SUBSEP)
                for (n = split(rows[part[1]], row, " "); n; n--) {
                    order = compare(part[2], new[row[n]])
                    if (!order || order < 0 && base[row[n]] != "?" && compare(part[2], base[row[n]]) > 0) print_ids(change[row[n]], ids)
                }
            }
        }' "$tmp/changes" -
}

{
    query "$root/var/lib/dnf/history.sqlite" "$dnf4_query"
    query "$root/usr/lib/sysimage/libdnf5/transaction_history.sqlite" "$dnf5_query"
} >"$tmp/history"
[ -e "$tmp/modified" ] || fail "dnf has no history in $root/var/lib/dnf or $root/usr/lib/sysimage/libdnf5"
sort -s -k1,1n -o "$tmp/history" "$tmp/history"
# Images may come with an empty history. It shows that dnf has changed nothing since it was created.
read -r begins _ <"$tmp/history" || begins=$(sort -n "$tmp/modified" | head -n 1)
query_rpm --all --qf '%{INSTALLTIME} %{NAME} %{ARCH} %{EVR}\n' >"$tmp/installed"
[ -s "$tmp/installed" ] || fail "rpm lists no packages"
completed_changes >"$tmp/changes"
{
    cut -d ' ' -f 1-5 "$tmp/changes"
    ids_from_changelogs
    [ ! -s "$tmp/changes" ] || ids_from_advisories
} >"$tmp/ids"
sort -u -k1,1n -k2,2n -k6 -o "$tmp/ids" "$tmp/ids"
printf 'begins\t%s\n' "$begins"
awk 'function end_line() { if (row) print (has_ids ? "" : "-") }
    NF == 5 { end_line(); row = $2; has_ids = 0; printf "change\t%s\t%s\t%s\t%s\t", $1, $3, $4, $5; next }
    { printf "%s%s", (has_ids++ ? "," : ""), ($6 == "unknown" ? "?" : $6) } END { end_line() }' "$tmp/ids"
