#!/usr/bin/env bash
# Moves 5 from one account to another, exactly once per ID. Usage: transfer.sh ID
set -euo pipefail
transfer='{"atomic": true, "operations": [
  {"add": {"key": "account/ann", "delta": -5, "at_least": 0}},
  {"add": {"key": "account/bob", "delta": 5}}]}'
for _ in $(seq 10); do
  status=$(curl -sS --max-time 10 -o /dev/stderr -w '%{http_code}' "https://$KRITA_ADDRESS/v1/batch" \
    -H "Authorization: Bearer $KRITA_TOKEN" -H "Idempotency-Key: $1" \
    -H 'Content-Type: application/json' -d "$transfer") || true
  case $status in
    200) exit 0 ;;
    000 | 429 | 5??) sleep 1 ;; # Also if the outcome is unknown: the key makes a retry safe.
    *) exit 1 ;;
  esac
done
echo "the outcome is unknown: run this again with the same ID" >&2
exit 1
