#!/bin/sh
# Runs systemd-cryptenroll as the agent's unit does: as root, without CAP_SYS_PTRACE. Also emulates
# systemd 259 and later, which bind only to explicitly named PCRs.
exec setpriv --bounding-set=-sys_ptrace --inh-caps=-sys_ptrace systemd-cryptenroll --tpm2-pcrs= "$@"
