#!/bin/sh
# Creates what each DATABASE_URL_… names, unless it exists: postgres://ROLE:PASSWORD@HOST/DATABASE.
set -e
case " $RELAYS " in *" cdc "*) reader_login=LOGIN ;; *) reader_login=NOLOGIN ;; esac
env | sed -n 's|^DATABASE_URL_[^=]*=postgres://\([^:]*\):\([^@]*\)@[^/]*/\(.*\)|\1 \2 \3|p' |
  while read -r role password database; do
    psql --quiet --no-psqlrc --set ON_ERROR_STOP=1 --file /databases/service.sql \
      --set role="$role" --set password="$password" --set database="$database" --set reader_login=$reader_login
  done
