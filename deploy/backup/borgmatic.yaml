# Backs up one server's files with borgmatic 2, as root. The server is frozen during the backup.
# Never back up two servers at the same time. The root key and the CAs are excluded: store them
# separately. The server's private key is excluded too: issue a new certificate after a restore.
repositories:
    - path: ssh://backup@backup.example.org/./keys1.borg
source_directories:
    - /etc/holdfast
    - /var/lib/holdfast/data
exclude_patterns:
    - /etc/holdfast/root.key
    - /etc/holdfast/pkcs11.pin
    - /etc/holdfast/node.key
    - /etc/holdfast/pki
    - /var/lib/holdfast/data/state
    - /var/lib/holdfast/data/LOCK
    - /var/lib/holdfast/data/BACKUP_KEY
    - '*.tmp'
keep_daily: 7
keep_weekly: 4
commands:
    # Do not add another "before create" command after this one. If that command exits with 75,
    # borgmatic skips both the backup and the thaw.
    - before: action
      when: [create]
      run: [holdfast backup freeze --for 5m --config /etc/holdfast/server.toml]
    # This command fails if the freeze expired before the backup finished, so that the server has
    # changed its files. The newest archive is then not a valid backup.
    - after: action
      when: [create]
      run: [holdfast backup thaw --config /etc/holdfast/server.toml | grep 'resumed writes']
