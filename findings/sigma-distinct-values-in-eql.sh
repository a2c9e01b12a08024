#!/usr/bin/env bash
# Does "ten different machines within an hour" stay that in EQL? A Sigma correlation of the type `value_count` counts distinct values. The converter for Elastic's EQL makes of it a
# sequence with `by FIELD with runs=10`, where all events of a sequence have the same value: ten times one machine. ES|QL, by the same package, counts distinct values.
#
# Seen with pySigma 1.5.1 and its backend for Elasticsearch 2.1.1.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }
python3 -m venv "$work/python"
"$work/python/bin/pip" install -q --disable-pip-version-check pySigma==1.5.1 sigma-cli==3.1.0 pySigma-backend-elasticsearch==2.1.1
cat >"$work/rules.yml" <<'RULES'
title: A key is read
name: read
logsource: { product: example }
detection:
  read: { action: read }
  condition: read
---
title: One person reads the keys of many machines
correlation:
  type: value_count
  rules: [read]
  group-by: [person]
  timespan: 1h
  condition: { field: machine, gte: 10 }
RULES
converted() { "$work/python/bin/sigma" convert --without-pipeline -t "$1" "$work/rules.yml" 2>&1; }
expect EQL "$(converted eql | grep -o 'by machine with runs=10')" "by machine with runs=10"
expect "ES|QL" "$(converted esql | grep -o 'count_distinct(machine)')" "count_distinct(machine)"
