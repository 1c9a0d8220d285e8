apiVersion: v2
name: krita
description: A distributed key-value database with ACID transactions
type: application
version: 0.5.0
appVersion: "0.5.0"
# Earlier StatefulSet controllers do not recreate the claim of a lost volume.
kubeVersion: ">=1.27.0-0"
keywords: [database, key-value, raft]
annotations:
  licenses: MIT
