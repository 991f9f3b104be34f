#!/bin/sh
# The secret lists the accepted passwords. They go through standard input, so that no command line shows them.
exec valkey-server - <<END
dir /data
appendonly yes
appendfsync always
user default off
user shop on ~visits +incr $(sed 's/[^ ][^ ]*/>&/g' /run/secrets/db-passwords)
END
