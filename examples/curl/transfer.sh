#!/usr/bin/env bash
# Moves 5 from one account to another, exactly once per ID. Usage: transfer.sh ID
set -euo pipefail
transfer='{"atomic": true, "operations": [
  {"add": {"key": "account/ann", "delta": -5, "at_least": 0}},
  {"add": {"key": "account/bob", "delta": 5}}]}'
for _ in $(seq 10); do
  reply=$(curl -sS --max-time 10 -w ' %{http_code}' "https://$KRITA_ADDRESS/v1/batch" \
    -H "Authorization: Bearer $KRITA_TOKEN" -H "Idempotency-Key: $1" \
    -H 'Content-Type: application/json' -d "$transfer") || true
  echo "$reply" >&2
  case $reply in
    *' 200') exit 0 ;;
    *'"retry":false'*) exit 1 ;; # Only the outcome never_applied means that no run has moved the money.
    *) sleep 1 ;; # Also if there is no reply: the key makes a retry safe.
  esac
done
echo "the outcome is unknown: run this again with the same ID" >&2
exit 1
