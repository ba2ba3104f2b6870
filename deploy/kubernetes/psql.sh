#!/bin/sh
# Runs psql on DATABASE_URL, with your arguments.
#
# The services read their URL with sqlx, which writes a setting as `?options[search_path]=shop`. psql
# refuses that form, so this script turns it into `?options=-c search_path=shop`. psql is also stricter
# about the characters that a URL must escape, and its error would show the password, so this script
# escapes them. psql can still quote a URL that the services refuse too, but the migration Job stops before
# it gets here with such a URL.
set -euf

# Drops tabs and line breaks, as sqlx does, and escapes each % that begins no escape.
url=$(printf %s "$DATABASE_URL" | tr -d '\t\r\n' | sed 's/%/%25/g; s/%25\([0-9A-Fa-f]\{2\}\)/%\1/g')
server=${url%%\?*}
query=${url#"$server"}
# Escapes each @ and each space before the last @.
server=$(printf %s "$server" | sed -e :again -e 's/@\(.*@\)/%40\1/; s/ \(.*@\)/%20\1/' -e 't again')

parameters= options=
for parameter in $(printf %s "${query#\?}" | sed 's/[+ ]/%20/g; s/&/ /g; s/%5[Bb]/[/g; s/%5[Dd]/]/g'); do
  name=${parameter%%=*}
  value=$(printf %s "${parameter#*=}" | sed 's/=/%3D/g; s/@/%40/g')
  case $name in
    options) options="$options%20$value" ;;
    options\[*\])
      name=${name#*\[}
      # In `options`, a space within a value needs a backslash.
      options="$options%20-c%20${name%\]}%3D$(printf %s "$value" | sed 's/%20/%5C&/g')"
      ;;
    statement-cache-capacity) ;; # only sqlx has it
    *) parameters="$parameters$name=$value&" ;;
  esac
done
exec psql "$server?${parameters}options=$options" --no-psqlrc --set=ON_ERROR_STOP=1 "$@"
