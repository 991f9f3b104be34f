# Runs every v3 command of the `etcdctl` in PATH against $ETCDCTL_ENDPOINTS, a new cluster of one member, and prints a
# transcript. Each step starts with a line "$ COMMAND". Files are created in the current directory.
# Inputs are printf formats, variables hold several arguments, and steps wait for the output of their background commands.
# shellcheck shell=bash disable=SC1010,SC2016,SC2059,SC2068,SC2086,SC2094

export ETCDCTL_API=3 ETCDCTL_COMMAND_TIMEOUT=30s ETCDCTL_DIAL_TIMEOUT=30s
input=

# Runs etcdctl with $input as standard input, and prints its output, exit status and error output.
t() {
    local line="\$ $*${input:+ <<< $input}"
    echo "${line//$'\n'/}"
    printf "$input" | timeout 60 etcdctl "$@" >out 2>err
    report "${PIPESTATUS[1]}"
}
report() {
    [ ! -s out ] || sed '/^NAME:/,$d' out
    echo "[exit $1]"
    [ ! -s err ] || sed -E '/^\{"level"/d; /^$/,$d; s/^[0-9: .-]+ C . pkg.flags:/Error:/; s/^/! /' err
}
# Runs etcdctl in each format that is text.
all() {
    for format in simple json fields table; do t -w $format "$@"; done
}
# Prints the message of `-w protobuf` in hexadecimal, without the header, which holds ids.
pb() {
    echo "\$ -w protobuf $*"
    printf "$input" | etcdctl -w protobuf "$@" 2>err | od -An -v -tu1 -w1 |
        awk 'NR == 2 { end = $1 + 2 } NR > 2 && NR > end { printf "%02x", $1 } END { print "" }' >out
    report "${PIPESTATUS[1]}"
}
# Starts a command that keeps running.
start() {
    echo "\$ $* &"
    : >bg.out
    printf "$input" >bg.in
    etcdctl "$@" <bg.in >bg.out 2>bg.err &
    job=$!
}
await() {
    for _ in $(seq 600); do
        "$@" && return
        sleep 0.05
    done
    echo "timed out waiting for: $*"
}
# Stops the started command with the signal $2 once its output contains $1.
stop() {
    await grep -qa -- "$1" bg.out
    kill "-${2:-TERM}" $job
    wait $job
    status=$?
    mv bg.out out && mv bg.err err && report $status
}
has_lines() { [ "$(wc -l <bg.out)" -ge "$1" ]; }
quiet() { etcdctl "$@" >/dev/null 2>&1; }
revision() { etcdctl get x -w fields | sed -n 's/^"Revision" : //p'; }
grant() { etcdctl lease grant "$1" | cut -d' ' -f2; }
has_keys() { [ "$(etcdctl get --prefix --keys-only "$1" | grep -c .)" = "$2" ]; }

keys() {
    all put a 1
    all put a 2 --prev-kv
    pb put a 3 --prev-kv
    t put b 'x y'
    t put c -- -1
    t put empty ''
    t put $'k\xff\n' $'"<\xe2\x82\xac\x01\xfe\t\\'
    input='from\nstdin\n' t put ab
    t put ab
    t put
    t put '' x
    t put a b c
    t put a --ignore-value
    t put a 4 --ignore-value
    t put a 4 --ignore-lease
    t put missing --ignore-value
    t put a 1 --lease zz
    t put a 1 --lease 1234
    all get a
    all get missing
    all get k --prefix
    t get k --prefix --hex
    t get a --hex -w json
    pb get a c --limit 2
    t get a c
    t get '' --prefix --keys-only
    t get '' --from-key --keys-only
    t get b --from-key --limit=2 -wjson
    t get a --prefix --print-value-only
    t get a --prefix=false
    t get a --print-value-only -w json
    t get a --print-value-only --keys-only
    t get a --rev 2 --consistency s
    t get a --rev 9999
    for target in CREATE key MODIFY VALUE VERSION; do t get a d --sort-by $target --order descend; done
    t get a d --sort-by MODIFY
    t get a d --order DESCEND --keys-only
    t get a --order up
    t get a --sort-by size
    t get a --consistency x
    t get a b --prefix
    t get a --prefix --from-key
    t get a b --from-key
    t get a b c
    t get
    t get ''
    t get a --limit x
    t get a --limit
    t get a --nope
    t get a -w nope
    t xyzzy
    for format in simple json fields table; do quiet put d/1 x && quiet put d/2 y && t del d/ --prefix --prev-kv -w $format; done
    pb del empty --prev-kv
    t del missing
    t del k --from-key --prev-kv --hex
    t del a b c
    t del b c
    t del a b --prefix
    t del a --prefix --from-key
    t del
}

transactions() {
    input='value("a") = "4"\nmod("a") > "0"\n\nput t "x y"\nget a --prefix\ndel c --prev-kv\n\nput f 1\n\n' all txn
    input='\nget a\n\n\n' pb txn
    input='ver("a") < "1"\n\nput t 1\n\nget t\nput "u v" "\\x41\\n"\n\n' t txn
    input='create("t") != "0"\nc("nope") = "0"\nval("a") > "0"\n\nget "u v"\n\n\n' t txn -i
    input='lease("a") = "0"\n\nget a\n\n\n' t txn
    input='\n\n\n' t txn
    input='\nput t 1\nput t 2\n\n\n' t txn
    input='\nput t 1\n' t txn
    input='size("a") = "1"\n\n\n\n' t txn
    input='mod("a") = "x"\n\n\n\n' t txn
    input='mod(a) = 1\n\n\n\n' t txn
    input='nonsense\n\n\n\n' t txn
    input='\nput\n\n\n' t txn
    input='\nlist a\n\n\n' t txn
    t txn x
}

watches() {
    first=$(($(revision) + 1))
    quiet put w/1 one && quiet put w/1 two && quiet del w/1 && quiet put w/2 last
    start watch w/ --prefix --rev $first && stop last
    start watch w/1 w/3 --rev $first --prev-kv --hex && stop x73
    start watch w/ --prefix --rev $first --prev-kv -w json && stop bGFzdA
    start watch w/ --prefix --rev $first --prev-kv -w fields && await has_lines 44 && stop last
    start watch w/2 --rev $first -- sh -c 'env | grep ^ETCD_WATCH | sort; echo done' && stop done
    ETCDCTL_WATCH_KEY=w/1 ETCDCTL_WATCH_RANGE_END=w/3 start watch --rev $first && stop last
    t watch w/2 --rev $first -- false
    t watch w/2 --rev $first -w table
    t watch
    t watch a b --prefix
    input='nope\nwatch\nwatch a b --prefix\n' t watch -i
    echo '$ watch -i'
    mkfifo commands
    : >bg.out
    etcdctl watch -i <commands >bg.out 2>bg.err &
    job=$!
    exec 3>commands
    echo "watch --rev $first --prefix w/2" >&3
    await grep -q last bg.out
    echo progress >&3
    stop progress
    exec 3>&-
    t compaction $((first + 2))
    t compaction $((first + 3)) --physical -w json
    t compaction $first
    t compaction 99999
    t compaction x
    t compaction
    t get a --rev 2
    t watch w/1 --rev $first
    t watch w/1 --rev $first -w json
}

leases() {
    all lease list
    id=$(grant 500)
    quiet put leased x --lease "$id"
    all lease list
    all lease timetolive "$id" --keys
    t lease timetolive "$id"
    t lease timetolive "$id" --keys --hex
    all lease keep-alive "$id" --once
    start lease keep-alive "$id" && stop keepalived
    t get leased -w json
    t lease revoke "$id"
    t get leased
    all lease timetolive "$id"
    t lease revoke "$id"
    t lease keep-alive "$id" --once
    t lease keep-alive "$id"
    for format in json fields table; do t lease revoke "$(grant 500)" -w $format; done
    all lease grant 500
    t lease grant 99999999999
    t lease grant x
    t lease grant
    t lease revoke zz
    t lease revoke
    t lease timetolive
    t lease keep-alive
}

locks() {
    t lock l echo held
    t lock l --ttl 30 -- sh -c 'echo $ETCD_LOCK_KEY $ETCD_LOCK_REV'
    t lock l -- sh -c 'exit 7'
    t lock
    etcdctl del l/ --prefix >/dev/null
    start lock l && await grep -q l/ bg.out
    etcdctl lock l echo second >second &
    second=$!
    await has_keys l/ 2
    echo "before the release: $(cat second)"
    stop l/
    wait $second
    echo "after the release: $(cat second)"
    t get l/ --prefix
    : >one
    etcdctl elect e one >one &
    leader=$!
    await grep -q one one
    start elect -l e && stop one
    start elect e two && await has_keys e/ 2
    kill $leader && stop two
    t get e/ --prefix
    t elect e
    t elect e x -l
    t elect
}

cluster() {
    all member list
    all endpoint health
    all endpoint status
    all endpoint hashkv
    t endpoint status --cluster
    t endpoint hashkv --rev 99999
    all alarm list
    t alarm disarm
    t alarm list x
    t defrag
    t defrag --cluster
    self=$(etcdctl member list | cut -d, -f1)
    all move-leader "$self"
    t move-leader 1234
    t move-leader zz
    t move-leader
    host=1
    for format in simple json fields table; do
        t member add new --learner --peer-urls http://127.0.0.$((host += 1)):1 -w $format
        new=$(etcdctl member list | grep unstarted | cut -d, -f1)
        t member update $new --peer-urls http://127.0.0.1:2 -w $format
        [ $format = simple ] && t member promote $new
        t member remove $new -w $format
    done
    t member promote "$self"
    t member remove 1234
    t member remove zz
    t member remove
    t member add
    t member add new
    t member add new http://127.0.0.1:1
    t member add new --peer-urls nonsense
    t member update 1234
    t member update 1234 --peer-urls http://127.0.0.1:2
    t snapshot save
    t snapshot status
    t snapshot restore
    t snapshot save file.db
    t snapshot status missing.db
    t get missing --insecure-skip-tls-verify
    t check perf --load huge
    t check datascale --load huge
    t check perf --prefix a
    t make-mirror
    t make-mirror x --dest-prefix a --no-dest-prefix
    t version
}

settings() {
    ETCDCTL_WRITE_OUT=json t get a
    ETCDCTL_HEX=true t get a
    ETCDCTL_WRITE_OUT=json t get a -w json
    t get a --endpoints 127.0.0.1:1
    ETCDCTL_ENDPOINTS="127.0.0.1:1,$ETCDCTL_ENDPOINTS" t put a 4
    for command in 'get a' 'endpoint health' 'endpoint status'; do
        ETCDCTL_ENDPOINTS=127.0.0.1:1 ETCDCTL_COMMAND_TIMEOUT=200ms t $command
    done
    t get a --keepalive-time 10s --keepalive-timeout 10s --insecure-transport=true
    t get a --keepalive-time soon
    t get a --cert=
    t get a --cacert missing.pem
}

access() {
    t auth enable
    for format in simple json fields table; do
        t role add r-$format -w $format
        t user add u-$format:pw -w $format
        t role grant-permission r-$format read a -w $format
        t user grant-role u-$format r-$format -w $format
        t user get u-$format -w $format
        t user list -w $format
        t role list -w $format
        t role get r-$format -w $format
        input='new\n' t user passwd u-$format --interactive=false -w $format
        t user revoke-role u-$format r-$format -w $format
        t role revoke-permission r-$format a -w $format
        t user delete u-$format -w $format
        t role delete r-$format -w $format
    done
    t role add r
    t role add r
    t role grant-permission r readwrite p/ --prefix
    t role grant-permission r write m n
    t role grant-permission r READ z --from-key
    t role grant-permission r read a
    t role grant-permission r write '' --prefix
    t role get r
    t role revoke-permission r '' --prefix
    t role revoke-permission r m n
    t role revoke-permission r z --from-key
    t role revoke-permission r q
    t role grant-permission r read ''
    t role get r
    t role revoke-permission r ''
    t role grant-permission r all a
    t role grant-permission r read a b --prefix
    t role grant-permission r read a b --from-key
    t role grant-permission r read a --prefix --from-key
    t role get missing
    input='pw\n' t user add ann --interactive=false
    t user add bob --new-user-password 'p:w'
    t user add cn --no-password
    t user add :pw
    t user add ann:x
    t user grant-role ann r
    t user grant-role ann missing
    t user get ann --detail
    t user get missing
    for command in add delete get passwd grant-role revoke-role 'list x'; do t user $command; done
    for command in add delete get grant-permission revoke-permission 'list x'; do t role $command; done
    t get a --user ann:wrong
    t user add root:secret
    t auth enable
    t get a
    t get a --user ann:wrong
    t get a --user ann:pw
    t put a 1 --user ann --password pw
    ETCDCTL_USER=ann:pw t put p/1 x
    t get a --user bob --password p:w
    t watch b --user ann:pw
    t user list --user ann:pw
    t endpoint health --user bob --password p:w
    t role get root --user root:secret
    t auth disable --user root:secret
    t auth enable x
    t get a
}

# Replaces what differs between two runs of the same programs: ids, ports, times, sizes, hashes and Raft's counters.
mask() {
    sed -E '
        s/127\.0\.0\.1:[0-9]{3,}/ADDRESS/g
        s/("(cluster_id|member_id|ID|id|lease|leader|hash|raft[A-Za-z_]+|dbSize[A-Za-z]*)":)[0-9]+/\1N/g
        s/^("(ClusterID|MemberID|ID|Leader|Hash|Raft[A-Za-z]+|DBSize)" : )[1-9][0-9]*/\1N/
        s/ *\b[0-9a-f]{11,16}\b/ ID/g
        s/[0-9.]+(ms|M-BM-5s|\.[0-9]+s)/TIME/g
        s/\b4[0-9][0-9](s\)|,"granted|$)/LEFT\1/
        /^(\| |http:..)?ADDRESS/ { s/[0-9.]+ [kM]?B/SIZE/; s/\b[0-9][0-9.]*\b/N/g; }
        s/("[vV]ersion" ?: ?)"[0-9.]+"/\1N/
        /^[+|]/ { s/ +/ /g; s/-+/-/g; }
        s/(INITIAL_CLUSTER=")([^,]*),(new=[^"]*)/\1\3,\2/
        s/("members":\[)(\{"ID":N,"peerURLs"[^}]*\}),(\{[^}]*\})/\1\3,\2/
        s/\b(default|n0)\b/NAME/g'
}

for part in ${@:-keys transactions watches leases locks cluster settings access}; do $part; done 2>&1 | cat -v | mask
