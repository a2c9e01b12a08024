#!/usr/bin/env bash
# How does a Sigma rule find what happens at night? By `time|hour` and a list of hours, one should think. Converted for Splunk, ES|QL, Lucene and KQL that compares the whole time
# with each hour: the query is valid and never finds anything. With one hour instead of a list, all four converters say that they can't do it.
#
# Seen with pySigma 1.5.1 and its backends for Splunk 2.1.0, Elasticsearch 2.1.1 and Kusto 1.0.1.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }
python3 -m venv "$work/python"
"$work/python/bin/pip" install -q --disable-pip-version-check pySigma==1.5.1 sigma-cli==3.1.0 \
    pysigma-backend-splunk==2.1.0 pySigma-backend-elasticsearch==2.1.1 pySigma-backend-kusto==1.0.1

rule() {
    cat >"$work/rule.yml" <<RULE
title: Something at night
logsource: { product: example }
detection:
  at_night: { 'time|hour': $1 }
  condition: at_night
RULE
}
converted() { "$work/python/bin/sigma" convert --without-pipeline -t "$1" "$work/rule.yml" 2>&1 | grep -v '^Parsing'; }

rule '[22, 23]'
expect "Splunk, a list" "$(converted splunk)" "time IN (22, 23)"
expect "ES|QL, a list" "$(converted esql)" "from * metadata _id, _index, _version | where time in (22, 23)"
expect "Lucene, a list" "$(converted lucene)" "time:(22 OR 23)"
expect "KQL, a list" "$(converted kusto)" 'time in~ ("22", "23")'
rule 22
for backend in splunk esql lucene kusto; do
    expect "$backend, one hour" "$(converted $backend | grep -o 'timestamp part value expressions are not supported')" \
        "timestamp part value expressions are not supported"
done
