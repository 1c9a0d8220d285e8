// The bodies of the REST API. `npm run generate` writes this file from the OpenAPI document.

export type paths = Record<string, never>;
export type webhooks = Record<string, never>;
export interface components {
    schemas: {
        AckFields: {
            queue: string;
            receipt: string;
        };
        AckOperation: {
            op: "ack";
            queue: string;
            receipt: string;
        };
        Activity: {
            contended_keys: {
                conflicts: number;
                key: string | null;
                key_base64: string;
                shard: number | null;
                waited_us: number;
                waits: number;
            }[];
            findings: {
                cause: string;
                kind: string;
                remedy: string;
            }[];
            hot_keys: {
                key: string | null;
                key_base64: string;
                per_second: number;
                shard: number | null;
            }[];
            keys_hidden: boolean;
            missing_nodes: string[];
            queries: {
                examined: number;
                key: string | null;
                key_base64: string;
                matched: number;
                pages: number;
            }[];
            slow_requests: {
                ago_ms: number;
                error: string | null;
                key?: string | null;
                key_base64?: string;
                node_id: string;
                operation: string;
                shards: number[];
                stages: {
                    stage: string;
                    took_us: number;
                }[];
                token: string;
                took_us: number;
                waited: boolean;
            }[];
        };
        AddBody: {
            at_least?: number;
            at_most?: number;
            delta: number;
            return_value?: boolean | null;
        };
        AddFields: {
            at_least?: number;
            at_most?: number;
            delta: number;
            key?: string | null;
            key_base64?: string | null;
            return_value?: boolean;
            ttl?: number | string;
        };
        AddOperation: {
            at_least?: number;
            at_most?: number;
            delta: number;
            key?: string | null;
            key_base64?: string | null;
            op: "add";
            return_value?: boolean;
            ttl?: number | string;
        };
        AddSpreadBody: {
            delta: number;
        };
        AddSpreadFields: {
            delta: number;
            key?: string | null;
            key_base64?: string | null;
            ttl?: number | string;
        };
        AddSpreadOperation: {
            delta: number;
            key?: string | null;
            key_base64?: string | null;
            op: "add_spread";
            ttl?: number | string;
        };
        Added: {
            sum?: number;
            sum_text?: string;
            version: number;
        };
        AggregateBody: {
            as_text?: boolean | null;
            avg?: components["schemas"]["Field"][] | null;
            count_of?: components["schemas"]["Field"][] | null;
            end?: string;
            end_base64?: string;
            for_check?: boolean | null;
            group_by?: components["schemas"]["Field"][] | null;
            index?: string | null;
            max?: components["schemas"]["Field"][] | null;
            min?: components["schemas"]["Field"][] | null;
            prefix?: string;
            prefix_base64?: string;
            start?: string;
            start_base64?: string;
            sum?: components["schemas"]["Field"][] | null;
            where?: string | components["schemas"]["Filter"];
            without_index?: boolean | null;
        };
        AggregateGroup: {
            avg?: {
                [key: string]: unknown;
            };
            count: number;
            count_of?: {
                [key: string]: unknown;
            };
            key: {
                [key: string]: unknown;
            };
            max?: {
                [key: string]: unknown;
            };
            min?: {
                [key: string]: unknown;
            };
            rounded?: string[];
            sum?: {
                [key: string]: unknown;
            };
        };
        Aggregates: {
            check_range?: components["schemas"]["CheckedRange"];
            explain: components["schemas"]["Explanation"];
            groups: components["schemas"]["AggregateGroup"][];
            stale: boolean;
        };
        Anything: {
            [key: string]: unknown;
        };
        BatchBody: {
            anchor_key?: string | null;
            anchor_key_base64?: string | null;
            atomic?: boolean;
            coordinator_key?: string | null;
            coordinator_key_base64?: string | null;
            lock_token?: string | null;
            operations: components["schemas"]["Operation"][];
        };
        BatchResults: {
            complete: boolean;
            results: components["schemas"]["Result"][];
        };
        CancelFields: {
            handle: string;
            queue: string;
        };
        CancelOperation: {
            handle: string;
            op: "cancel";
            queue: string;
        };
        Change: {
            cursor: string;
            ends_transaction: boolean;
            expires_at_ms?: number;
            initial: boolean;
            key: string | null;
            key_base64: string;
            kind: components["schemas"]["ChangeKind"];
            lease?: boolean;
            previous?: components["schemas"]["PreviousValue"];
            transaction: string;
            value?: string | null;
            value_base64?: string;
            value_omitted?: boolean;
            version: number;
        };
        Change2: {
            changed: boolean;
            dry_run?: boolean;
            job: number | null;
            pending?: string;
            steps?: string[];
            warnings?: string[];
        };
        ChangeKind: "put" | "delete" | "expire" | "leave";
        CheckFields: {
            if_absent?: boolean;
            if_value?: string;
            if_value_base64?: string;
            if_version?: number;
            key?: string | null;
            key_base64?: string | null;
        };
        CheckJobFields: {
            handle: string;
            queue: string;
        };
        CheckJobOperation: {
            handle: string;
            op: "check_job";
            queue: string;
        };
        CheckOperation: {
            if_absent?: boolean;
            if_value?: string;
            if_value_base64?: string;
            if_version?: number;
            key?: string | null;
            key_base64?: string | null;
            op: "check";
        };
        CheckRangeFields: {
            digest: string;
            end?: string | null;
            end_base64?: string | null;
            keys: number;
            query?: string | null;
            start?: string | null;
            start_base64?: string | null;
        };
        CheckRangeOperation: {
            digest: string;
            end?: string | null;
            end_base64?: string | null;
            keys: number;
            op: "check_range";
            query?: string | null;
            start?: string | null;
            start_base64?: string | null;
        };
        CheckedRange: {
            digest: string;
            end?: string | null;
            end_base64?: string | null;
            keys: number;
            query?: string | null;
            start?: string | null;
            start_base64?: string | null;
        };
        Cluster: {
            cluster_id: string;
            cluster_name: string;
            epoch: number;
            feature_version?: number;
            hash_tags?: boolean;
            log_time_ms: number;
            members: {
                address: string;
                node_id: string;
                node_number: number;
            }[];
            promoted_from?: string;
            read_only?: boolean;
            restored_from?: string;
            shards: number;
        };
        ClusterEvent: {
            at_ms: number;
            category: string;
            duration_ms: number | null;
            id: number;
            job: number | null;
            kind: string;
            message: string;
            nodes: string[];
            prefix?: string | null;
            prefix_base64?: string;
            reason: string | null;
            severity: "info" | "warning";
            shards: number[];
        };
        ClusterEvents: {
            dropped: number;
            events: components["schemas"]["ClusterEvent"][];
            last_id: number;
            more: boolean;
            recording: boolean;
        };
        ClusterOverview: {
            cluster_name: string;
            continuous_backup: boolean;
            feature_version: number | null;
            health: components["schemas"]["Diagnosis"];
            jobs: components["schemas"]["Job"][];
            last_backup_ms: number | null;
            members: {
                address: string;
                capacity: number;
                down_for_ms: number | null;
                healthy: boolean;
                liveness: "up" | "unreachable" | "unknown";
                membership: "joining" | "active" | "draining" | "decommissioning" | "retired";
                node_id: string;
                node_number: number;
                problems: string[];
                replicas: number;
                status: {
                    age_ms: number;
                    certificate_expires_ms: number | null;
                    config: {
                        error: string | null;
                        restart_keys: string[];
                        state: "current" | "restart_needed" | "rejected";
                    } | null;
                    cores: number;
                    disk_full: boolean;
                    encryption: {
                        data_key: number;
                        keys: {
                            fingerprint: string;
                            name: string;
                            since_ms: number;
                        }[];
                        old_key_bytes: number;
                        plaintext_bytes: number;
                    } | null;
                    free_bytes: number | null;
                    shards_led: number;
                    state: string;
                    stored_bytes: number;
                    uptime_ms: number;
                } | null;
                version: string | null;
                zone: string;
            }[];
            metadata: {
                age_ms: number | null;
                current: boolean;
            };
            node_id: string;
            protection: {
                lag_ms: number | null;
                reason: string | null;
                state: "off" | "starting" | "current" | "lost";
            } | null;
            recovery_point_ms: number | null;
            shards: {
                total: number;
                under_replicated: number;
                without_leader: number;
            };
            time_ms: number;
            waits: components["schemas"]["ClusterWait"][];
        };
        ClusterWait: {
            advice: string;
            command: string | null;
            jobs: number[];
            kind: string;
            message: string;
            nodes: string[];
            remaining_ms: number | null;
            waited_ms: number;
        };
        Compaction: {
            log_bytes_after: number;
            log_bytes_before: number;
            node: string;
            problems: string[];
            run_bytes_after: number;
            run_bytes_before: number;
            shards_done: number;
            shards_total: number;
            state: "not_started" | "running" | "done" | "failed";
        };
        Comparison: {
            field: components["schemas"]["Field"];
            value: string | number | boolean | null | Record<string, never>;
        };
        Count: {
            count: number;
            cursor: string | null;
            stale: boolean;
        };
        Deadline: {
            at_ms: number;
            lease: boolean;
            remaining_ms: number;
        };
        DeleteFields: {
            if_absent?: boolean;
            if_value?: string;
            if_value_base64?: string;
            if_version?: number;
            key?: string | null;
            key_base64?: string | null;
        };
        DeleteOperation: {
            if_absent?: boolean;
            if_value?: string;
            if_value_base64?: string;
            if_version?: number;
            key?: string | null;
            key_base64?: string | null;
            op: "delete";
        };
        Deleted: {
            existed: boolean;
            version: number;
        };
        Diagnosis: {
            findings: {
                advice: string;
                command: string | null;
                kind: "not_formed" | "no_quorum" | "shards_without_leader" | "node_unreachable" | "node_not_serving" | "disk_full" | "node_problem" | "under_replicated" | "node_unknown" | "certificate_expiring" | "restart_needed" | "mixed_versions" | "single_replica" | "protection_lost" | "overloaded" | "safeguard_missing";
                message: string;
                nodes: string[];
                severity: "healthy" | "warning" | "degraded" | "unavailable";
            }[];
            status: "healthy" | "warning" | "degraded" | "unavailable";
            summary: string;
        };
        Duplicate: {
            key: string | null;
            key_base64: string;
            other_key: string | null;
            other_key_base64: string;
        };
        Error: {
            error: components["schemas"]["ErrorDetail"];
        };
        ErrorDetail: {
            action: string;
            applied_index?: number;
            cause?: string;
            code: number;
            column?: number;
            contended?: boolean;
            current_version?: number;
            idempotency_key_reused?: boolean;
            index?: string;
            key?: string | null;
            key_base64?: string;
            leader_node?: number;
            lock_held?: boolean;
            log_time_ms?: number;
            message: string;
            name: string;
            operation?: number;
            outcome?: string;
            read_only?: boolean;
            result_json?: string;
            retry?: boolean;
            retry_after_ms?: number;
            stale?: boolean;
        };
        Explanation: {
            examined: number;
            index: string | null;
            plan?: string | null;
            shards_scanned: number;
            suggested_index?: string | null;
            type_mismatch?: string | null;
        };
        ExtendFields: {
            queue: string;
            receipt: string;
            visibility?: (number | string) | null;
        };
        ExtendOperation: {
            op: "extend";
            queue: string;
            receipt: string;
            visibility?: (number | string) | null;
        };
        Feed: {
            prefix: string | null;
            prefix_base64: string;
            retain_ms: number;
        };
        FeedBody: {
            retain_ms: number;
        };
        Feeds: {
            feeds: components["schemas"]["Feed"][];
        };
        Field: string | string[];
        Filter: {
            and?: components["schemas"]["Filter"][] | null;
            contains?: components["schemas"]["Comparison"] | null;
            eq?: components["schemas"]["Comparison"] | null;
            exists?: {
                field: components["schemas"]["Field"];
            } | null;
            ge?: components["schemas"]["Comparison"] | null;
            gt?: components["schemas"]["Comparison"] | null;
            in?: {
                field: components["schemas"]["Field"];
                values: (string | number | boolean | null | Record<string, never>)[];
            } | null;
            le?: components["schemas"]["Comparison"] | null;
            lt?: components["schemas"]["Comparison"] | null;
            ne?: components["schemas"]["Comparison"] | null;
            not?: components["schemas"]["Filter"] | null;
            or?: components["schemas"]["Filter"][] | null;
            starts_with?: {
                field: components["schemas"]["Field"];
                prefix: string;
            } | null;
        };
        GetFields: {
            key?: string | null;
            key_base64?: string | null;
        };
        GetOperation: {
            key?: string | null;
            key_base64?: string | null;
            op: "get";
        };
        Grant: {
            all_keys?: boolean;
            prefix?: string | null;
            prefix_base64?: string | null;
            rights: ("read" | "write" | "admin" | "monitor" | "backup" | "create")[];
        };
        Granted: {
            prefix: string | null;
            prefix_base64: string;
            rights: ("read" | "write" | "admin" | "monitor" | "backup" | "create")[];
        };
        Health: {
            checks?: {
                detail: string;
                name: string;
                ok: boolean;
            }[];
            healthy: boolean;
            members?: components["schemas"]["Member"][];
            node_id?: string;
            problems?: string[];
            reason?: string;
            shards?: {
                led: number;
                under_replicated: number;
            };
            state?: string;
            uptime_ms?: number;
            version?: string;
        };
        Identity: {
            cluster_name: string | null;
            expires_ms: number | null;
            grants: components["schemas"]["Granted"][];
            kind: "admin" | "anyone" | "token" | "anonymous";
            may_administer: boolean;
            may_monitor: boolean;
            name: string | null;
            node_id: string | null;
            rate: number | null;
            site_role: string | null;
        };
        Increment: {
            at_least?: number | string;
            at_most?: number | string;
            delta: number | string;
            field: string;
        };
        Index: {
            duplicates: components["schemas"]["Duplicate"][];
            failed: boolean;
            field: string;
            fields: string[];
            keys_built: number;
            name: string;
            per_tag?: boolean | null;
            prefix: string | null;
            prefix_base64: string;
            progress_per_mille: number;
            ready: boolean;
            shards_ready: number;
            shards_total: number;
            unique: boolean;
            unreachable_shards: number[];
        };
        IndexBody: {
            field?: components["schemas"]["Field"] | null;
            fields?: components["schemas"]["Field"][] | null;
            name: string;
            per_tag?: boolean | null;
            prefix?: string | null;
            prefix_base64?: string | null;
            unique?: boolean | null;
        };
        Indexes: {
            indexes: components["schemas"]["Index"][];
        };
        Item: {
            deadline?: components["schemas"]["Deadline"];
            key: string | null;
            key_base64: string;
            value?: string | null;
            value_base64?: string;
            version: number;
        };
        Job: {
            done: number;
            ended_ms: number | null;
            failure: string;
            from?: string | null;
            job: number;
            kind: "move" | "drain" | "decommission" | "transfer" | "unknown";
            node?: string;
            reason?: string;
            shard?: number;
            started_ms: number | null;
            state: "running" | "cancelling" | "done" | "cancelled" | "failed" | "unknown";
            to?: string | null;
            total: number;
            transfer?: {
                hash_range: {
                    first: string;
                    last: string;
                    share: number;
                };
                kind: "split" | "merge" | "shift";
                phase: string | null;
                reason: string;
                source: number;
                target: number;
            };
            waits?: components["schemas"]["ClusterWait"][];
        };
        Jobs: {
            jobs: components["schemas"]["Job"][];
        };
        JwtBinding: {
            claims: {
                name: string;
                value: string;
            }[];
            issuer: string;
            manage_tokens?: boolean;
        };
        KeyToLock: {
            key?: string | null;
            key_base64?: string | null;
            shared?: boolean;
        };
        LeaseBusy: {
            acquired: false;
            ticket: number;
        };
        LeaseGranted: {
            acquired: true;
            version: number;
        };
        Lock: {
            age_ms: number;
            coordinator_shard: number | null;
            key?: string | null;
            key_base64?: string;
            keys: number;
            kind: "write" | "read" | "range" | "snapshot" | "for_update" | "committed" | "unknown";
            participants: number[];
            shard: number;
            transaction: string;
            waiters: number;
        };
        LockBody: {
            keys?: components["schemas"]["KeyToLock"][];
            lease_ms?: number | null;
            lock_token?: string | null;
            previous_lock_token?: string | null;
            ranges?: components["schemas"]["RangeToLock"][];
        };
        Locked: {
            complete: boolean;
            lock_token: string | null;
            results: components["schemas"]["Result"][];
        };
        Locks: {
            locks: components["schemas"]["Lock"][];
            truncated: boolean;
            unreachable_shards: number[];
        };
        MayStop: {
            may_stop: boolean;
            missing_nodes: string[];
            node_id: string;
            node_number: number;
            restart_problem?: string;
            shards: number[];
        };
        Member: {
            address?: string;
            cores?: number;
            gossip: {
                capacity?: number;
                feature_version?: number;
                for_ms: number;
                health?: "well" | "impaired" | "failing" | "";
                incarnation?: string;
                load_per_mille?: number;
                settings_epoch?: number;
                shard_map_epoch?: number;
                state: "alive" | "suspect" | "dead" | "left" | "unknown";
                stored_bytes?: number;
                unreached_ms?: number;
                version?: string;
                zone?: string;
            } | null;
            healthy?: boolean;
            node_id: string;
            node_number?: number;
            problems?: string[];
            reachable: boolean;
            shards_led?: number;
            shards_total?: number;
            shards_with_leader?: number;
            state: string;
            storage?: {
                damages: number;
                divergences: number;
                free_bytes: number | null;
                full: boolean;
                logs_scrubbing: number;
                scrub_passes: number;
                shards_suspect: number;
                stored_bytes: number;
                values_repaired: number;
            } | null;
            uptime_ms?: number;
            version?: string;
        };
        MergeBody: {
            into?: number | null;
        };
        MoveBody: {
            from?: string | null;
            to?: string | null;
        };
        MoveTotalBody: {
            to?: string | null;
            to_base64?: string | null;
        };
        Moved: {
            moved: number;
            moved_text?: string;
        };
        NackFields: {
            action?: "retry" | "release" | "dead_letter" | null;
            delay?: (number | string) | null;
            error?: string | null;
            queue: string;
            receipt: string;
        };
        NackOperation: {
            action?: "retry" | "release" | "dead_letter" | null;
            delay?: (number | string) | null;
            error?: string | null;
            op: "nack";
            queue: string;
            receipt: string;
        };
        NewQueueJob: {
            at_ms?: number;
            deduplication_id?: string;
            delay?: number | string;
            group?: string;
            json?: unknown;
            value?: string | null;
            value_base64?: string | null;
        };
        Nodes: {
            nodes: components["schemas"]["Member"][];
        };
        OnceFields: {
            check_only?: boolean;
            key?: string | null;
            key_base64?: string | null;
            request?: unknown;
            result?: unknown;
            ttl?: number | string;
            writes?: unknown[] | null;
        };
        OnceOperation: {
            check_only?: boolean;
            key?: string | null;
            key_base64?: string | null;
            op: "once";
            request?: unknown;
            result?: unknown;
            ttl?: number | string;
            writes?: unknown[] | null;
        };
        OpenedSnapshot: {
            missing_shards: number[];
            snapshot: string;
            ttl_ms: number;
            version: number;
        };
        Operation: {
            put: components["schemas"]["PutFields"];
        } | {
            delete: components["schemas"]["DeleteFields"];
        } | {
            get: components["schemas"]["GetFields"];
        } | {
            check: components["schemas"]["CheckFields"];
        } | {
            check_range: components["schemas"]["CheckRangeFields"];
        } | {
            add: components["schemas"]["AddFields"];
        } | {
            add_spread: components["schemas"]["AddSpreadFields"];
        } | {
            touch: components["schemas"]["TouchFields"];
        } | {
            patch: components["schemas"]["PatchFields"];
        } | {
            send: components["schemas"]["SendFields"];
        } | {
            ack: components["schemas"]["AckFields"];
        } | {
            nack: components["schemas"]["NackFields"];
        } | {
            extend: components["schemas"]["ExtendFields"];
        } | {
            cancel: components["schemas"]["CancelFields"];
        } | {
            reschedule: components["schemas"]["RescheduleFields"];
        } | {
            check_job: components["schemas"]["CheckJobFields"];
        } | {
            once: components["schemas"]["OnceFields"];
        } | components["schemas"]["PutOperation"] | components["schemas"]["DeleteOperation"] | components["schemas"]["GetOperation"] | components["schemas"]["CheckOperation"] | components["schemas"]["CheckRangeOperation"] | components["schemas"]["AddOperation"] | components["schemas"]["AddSpreadOperation"] | components["schemas"]["TouchOperation"] | components["schemas"]["PatchOperation"] | components["schemas"]["SendOperation"] | components["schemas"]["AckOperation"] | components["schemas"]["NackOperation"] | components["schemas"]["ExtendOperation"] | components["schemas"]["CancelOperation"] | components["schemas"]["RescheduleOperation"] | components["schemas"]["CheckJobOperation"] | components["schemas"]["OnceOperation"];
        Page: {
            check_range?: components["schemas"]["CheckedRange"];
            cursor: string | null;
            items: components["schemas"]["Item"][];
            snapshot?: string;
            stale?: boolean;
            versions: components["schemas"]["ShardVersion"][];
        };
        PatchFields: {
            create?: boolean;
            if_absent?: boolean;
            if_exists?: boolean;
            if_value?: string;
            if_value_base64?: string;
            if_version?: number;
            increment?: components["schemas"]["Increment"][] | null;
            json?: unknown;
            key?: string | null;
            key_base64?: string | null;
            ttl?: number | string;
        };
        PatchOperation: {
            create?: boolean;
            if_absent?: boolean;
            if_exists?: boolean;
            if_value?: string;
            if_value_base64?: string;
            if_version?: number;
            increment?: components["schemas"]["Increment"][] | null;
            json?: unknown;
            key?: string | null;
            key_base64?: string | null;
            op: "patch";
            ttl?: number | string;
        };
        Plan: {
            dry_run: boolean;
            findings: string[];
            job: number | null;
            steps: string[];
        };
        PreviousValue: {
            existed: boolean;
            value?: string | null;
            value_base64?: string;
        };
        PutBody: {
            if_value?: string;
            if_value_base64?: string;
            if_version?: number;
            value?: string | null;
            value_base64?: string | null;
        };
        PutFields: {
            if_absent?: boolean;
            if_value?: string;
            if_value_base64?: string;
            if_version?: number;
            json?: unknown;
            keep_ttl?: boolean | null;
            key?: string | null;
            key_base64?: string | null;
            ttl?: number | string;
            value?: string | null;
            value_base64?: string | null;
        };
        PutOperation: {
            if_absent?: boolean;
            if_value?: string;
            if_value_base64?: string;
            if_version?: number;
            json?: unknown;
            keep_ttl?: boolean | null;
            key?: string | null;
            key_base64?: string | null;
            op: "put";
            ttl?: number | string;
            value?: string | null;
            value_base64?: string | null;
        };
        QueryBody: {
            check_types?: boolean | null;
            count?: boolean | null;
            cursor?: string | null;
            end?: string;
            end_base64?: string;
            for_check?: boolean | null;
            index?: string | null;
            keys_only?: boolean | null;
            limit?: number | null;
            order_by?: components["schemas"]["Field"] | null;
            prefix?: string;
            prefix_base64?: string;
            reverse?: boolean | null;
            select?: components["schemas"]["Field"][] | null;
            start?: string;
            start_base64?: string;
            value_format?: "json" | "bytes" | null;
            where?: string | components["schemas"]["Filter"];
            without_index?: boolean | null;
        };
        QueryItem: {
            deadline?: components["schemas"]["Deadline"];
            json?: unknown;
            key: string | null;
            key_base64: string;
            value?: string | null;
            value_base64?: string;
            version: number;
        };
        QueryPage: {
            check_range?: components["schemas"]["CheckedRange"];
            count: number;
            cursor: string | null;
            explain: components["schemas"]["Explanation"];
            items: components["schemas"]["QueryItem"][];
            snapshot?: string;
            stale: boolean;
        };
        Queue: {
            counts: components["schemas"]["QueueCounts"];
            depth: number;
            full: boolean;
            name: string;
            oldest_ready_age_ms: number;
            settings: components["schemas"]["QueueSettings"];
            unavailable_partitions: number;
        };
        QueueAckBody: {
            receipts: string[];
        };
        QueueChanged: {
            cursor?: string | null;
            error?: components["schemas"]["ErrorDetail"] | null;
            jobs: number;
            more: boolean;
        };
        QueueCounts: {
            blocked: number;
            dead: number;
            delayed: number;
            in_flight: number;
            ready: number;
        };
        QueueExtendBody: {
            receipts: string[];
            visibility?: (number | string) | null;
        };
        QueueJob: {
            attempts: number;
            deduplication_id: string | null;
            group: string | null;
            id: string;
            last_error: string | null;
            ready_at_ms: number;
            receipt: string | null;
            sent_at_ms: number;
            suspect?: boolean | null;
            value: string | null;
            value_base64: string;
        };
        QueueJobChanged: {
            changed: boolean;
        };
        QueueJobFound: {
            handle: string | null;
            job: components["schemas"]["QueueJob"] | null;
            state: "ready" | "delayed" | "blocked" | "in_flight" | "dead" | null;
        };
        QueueJobPage: {
            cursor: string | null;
            jobs: components["schemas"]["QueueJob"][];
        };
        QueueJobsReceived: {
            jobs: components["schemas"]["QueueJob"][];
        };
        QueueJobsSent: {
            ids: string[];
        };
        QueueJobsUpdated: {
            lost: number[];
        };
        QueueNackBody: {
            action?: "retry" | "release" | "dead_letter" | null;
            delay?: (number | string) | null;
            error?: string | null;
            receipts: string[];
        };
        QueuePage: {
            cursor: string | null;
            queues: components["schemas"]["Queue"][];
        };
        QueueRedriveBody: {
            ids?: string[];
        };
        QueueRescheduleBody: {
            at_ms?: number | null;
            delay?: (number | string) | null;
        };
        QueueSendBody: {
            jobs: components["schemas"]["NewQueueJob"][];
        };
        QueueSettings: {
            backoff_ms: number;
            cursor?: string | null;
            deduplication_window_ms: number;
            max_attempts: number;
            max_backoff_ms: number;
            max_depth: number;
        };
        QueueSettingsBody: {
            backoff_ms?: number | null;
            deduplication_window_ms?: number | null;
            max_attempts?: number | null;
            max_backoff_ms?: number | null;
            max_depth?: number | null;
        };
        Quota: {
            exceeded: boolean;
            limit_bytes: number;
            measured: boolean;
            prefix: string | null;
            prefix_base64: string;
            used_bytes: number;
        };
        QuotaBody: {
            limit_bytes: number;
        };
        Quotas: {
            quotas: components["schemas"]["Quota"][];
        };
        RangeDeleted: {
            cursor: string | null;
            deleted: number;
            error?: components["schemas"]["ErrorDetail"] | null;
            queues?: string[];
            spared_locks?: number | null;
            spared_queues?: string[];
        };
        RangeToLock: {
            end?: string | null;
            end_base64?: string | null;
            start?: string | null;
            start_base64?: string | null;
            where?: (string | components["schemas"]["Filter"]) | null;
        };
        RateBody: {
            rate: number;
        };
        Rates: {
            rates: {
                rate: number;
                rejected_per_second: number;
                token: string;
                used_per_second: number;
            }[];
        };
        RecentMetrics: {
            at_ms: number[];
            busiest_core_percent: (number | null)[];
            commits_per_second: number[];
            conflicts_per_second: number[];
            cpu_percent: number[];
            errors_per_second: number[];
            flush_p50_us: (number | null)[];
            flush_p99_us: (number | null)[];
            free_bytes: (number | null)[];
            interval_ms: number;
            lock_waits_per_second: number[];
            memory_bytes: (number | null)[];
            missing_nodes: string[];
            nodes: number[];
            read_p50_us: (number | null)[];
            read_p99_us: (number | null)[];
            reads_per_second: number[];
            shards_per_commit: (number | null)[];
            stored_bytes: number[];
            time_ms: number;
            transaction_p50_us: (number | null)[];
            transaction_p99_us: (number | null)[];
            write_p50_us: (number | null)[];
            write_p99_us: (number | null)[];
            writes_per_second: number[];
        };
        ReleaseBody: {
            keys?: components["schemas"]["KeyToLock"][];
            lock_token: string;
            ranges?: components["schemas"]["RangeToLock"][];
        };
        Released: {
            complete: boolean;
        };
        RescheduleFields: {
            at_ms?: number | null;
            delay?: (number | string) | null;
            handle: string;
            queue: string;
        };
        RescheduleOperation: {
            at_ms?: number | null;
            delay?: (number | string) | null;
            handle: string;
            op: "reschedule";
            queue: string;
        };
        Result: {
            error: components["schemas"]["ErrorDetail"];
            shard: number;
        } | {
            applied_index?: number;
            deadline?: components["schemas"]["Deadline"];
            found: true;
            shard: number;
            stale?: true;
            value: string | null;
            value_base64: string;
            version: number;
        } | {
            applied_index?: number;
            found: false;
            shard: number;
            stale?: true;
            version: number;
        } | {
            shard: number;
            sum: number;
            sum_text?: string;
            version: number;
        } | {
            existed: boolean;
            shard: number;
            version: number;
        } | {
            existed: boolean;
            shard: number;
        } | {
            shard: number;
            version: number;
        } | {
            job_id: string;
            shard: number;
        } | {
            shard: number;
        };
        RoleBody: {
            grants: components["schemas"]["Grant"][];
        };
        Roles: {
            roles: {
                grants: components["schemas"]["Granted"][];
                role: string;
            }[];
        };
        RotationBody: {
            digest?: string;
            keep_ms?: number;
            lifetime_ms?: number;
        };
        Secret: {
            secret: string;
            warnings?: string[];
        };
        SendFields: {
            at_ms?: number;
            deduplication_id?: string;
            delay?: number | string;
            group?: string;
            json?: unknown;
            queue: string;
            value?: string | null;
            value_base64?: string | null;
        };
        SendOperation: {
            at_ms?: number;
            deduplication_id?: string;
            delay?: number | string;
            group?: string;
            json?: unknown;
            op: "send";
            queue: string;
            value?: string | null;
            value_base64?: string | null;
        };
        SettingBody: {
            value: number | string;
        };
        Settings: {
            settings: {
                default: number;
                description: string;
                initial: number;
                least: number;
                most: number;
                name: string;
                value: number;
            }[];
        };
        Settled: {
            applied: boolean;
            version: number | null;
        };
        ShardReports: {
            missing_nodes: string[];
            shards: {
                bytes: number | null;
                copies: number | null;
                copies_wanted: number | null;
                hash_range: {
                    first: string;
                    last: string;
                    share: number;
                } | null;
                keys: number | null;
                leader_node: number | null;
                nodes: number[];
                reads_per_second: number;
                shard: number;
                writes_per_second: number;
            }[];
        };
        ShardVersion: {
            applied_index: number;
            newer: boolean;
            shard: number;
            stale: boolean;
        };
        Shards: {
            epoch: number;
            hash_tags: boolean;
            shards: {
                hash_range: {
                    first: string;
                    last: string;
                    share: number;
                } | null;
                leader_address: string | null;
                leader_core: number | null;
                leader_node: number | null;
                nodes: number[];
                shard: number;
            }[];
        };
        SplitBody: {
            at?: string | null;
        };
        TokenBody: {
            grants?: components["schemas"]["Grant"][];
            jwt?: components["schemas"]["JwtBinding"] | null;
            lifetime_ms?: number;
            rate?: number | null;
            roles?: string[];
        };
        Tokens: {
            tokens: {
                created_ms: number | null;
                expires_ms: number | null;
                grants: components["schemas"]["Granted"][];
                jwt?: {
                    claims: {
                        name: string;
                        value: string;
                    }[];
                    issuer: string;
                    manage_tokens: boolean;
                } | null;
                last_used_ms: number | null;
                rate: number | null;
                roles: string[];
                token: string;
            }[];
        };
        Total: {
            check_range: components["schemas"]["CheckedRange"];
            total: number;
            total_text?: string;
        };
        TouchFields: {
            if_value?: string;
            if_value_base64?: string;
            if_version?: number;
            key?: string | null;
            key_base64?: string | null;
            persist?: boolean;
            ttl?: (number | string) | null;
        };
        TouchOperation: {
            if_value?: string;
            if_value_base64?: string;
            if_version?: number;
            key?: string | null;
            key_base64?: string | null;
            op: "touch";
            persist?: boolean;
            ttl?: (number | string) | null;
        };
        TransferLeaderBody: {
            to: string;
        };
        WatchEvent: components["schemas"]["Change"] | components["schemas"]["WatchProgress"] | components["schemas"]["Error"];
        WatchProgress: {
            cursor: string;
            resolved_version: number;
            unavailable_shards: number[];
        };
        Written: {
            version: number;
        };
        Zones: {
            leader_zones: string[];
            round_trips: {
                from: string;
                round_trip_us: number;
                to: string;
            }[];
        };
    };
    responses: never;
    parameters: never;
    requestBodies: never;
    headers: never;
    pathItems: never;
}
export type $defs = Record<string, never>;
export type operations = Record<string, never>;
