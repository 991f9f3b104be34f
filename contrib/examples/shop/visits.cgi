#!/bin/sh
# Counts the visit in Valkey or Redis.
count=$(printf 'AUTH shop %s\r\nINCR visits\r\nQUIT\r\n' "$(cat /run/secrets/shop-db)" |
    nc "$DB_HOST" "$DB_PORT" | sed -n 's/^:\([0-9]*\).*/\1/p')
if [ -n "$count" ]; then
    printf 'Content-Type: text/plain\r\n\r\nvisit %s\n' "$count"
else
    printf 'Status: 503 Service Unavailable\r\n\r\ncannot use the database\n'
fi
