# `buf lint` here: the public package meets STANDARD and COMMENTS in full.
version: v2
modules:
  - path: .
lint:
  use:
    - STANDARD
    - COMMENTS
  ignore_only:
    # Between nodes of one cluster only, never offered to clients. PreVote asks and answers exactly what Vote does, so that
    # the two can't drift apart; what InstallSnapshot streams is chunks of one snapshot, not requests of their own.
    RPC_REQUEST_RESPONSE_UNIQUE:
      - holdfast/peer/v1/peer.proto
    RPC_REQUEST_STANDARD_NAME:
      - holdfast/peer/v1/peer.proto
    RPC_RESPONSE_STANDARD_NAME:
      - holdfast/peer/v1/peer.proto
