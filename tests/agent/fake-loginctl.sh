#!/bin/sh
# Describes the session whose id is the last argument, as `loginctl show-session` does. The id is
# also the user id, and only user 4800 has no seat.
for id; do :; done
seat=seat0
[ "$id" != 4800 ] || seat=
printf '%s\n' "User=$id" "Name=user$id" "Seat=$seat" Remote=no Class=user State=active
