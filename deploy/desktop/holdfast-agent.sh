# shellcheck shell=sh
# Tells a user at an interactive login if the Holdfast agent has a question. This file stays when
# the package is removed, so it checks that the program exists.
case $- in
    *i*) if [ -x /usr/bin/holdfast-agent ]; then /usr/bin/holdfast-agent prompt --hint || true; fi ;;
esac
