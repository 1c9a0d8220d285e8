"""Tests the Helm chart against a real Kubernetes control plane. tests/tests/processes/kubernetes.rs runs this.

Usage: main.py accepted|lifecycle CHART PROGRAMS DIRECTORY, as root in private network, mount and PID namespaces.
"""

import base64
import http.client
import json
import socket
import ssl
import subprocess
import sys
import threading
import time
from pathlib import Path

from control_plane import ControlPlane, wait_until
from kubelet import Kubelet, background, expand

SCENARIO, CHART, PROGRAMS, DIRECTORY = sys.argv[1], *map(Path, sys.argv[2:])
NAMESPACE = '/api/v1/namespaces/db'

# The namespace db enforces the restricted Pod Security Standard, which only the installer violates.
INSTALLER = {'seccomp': {'installer': {'namespace': 'kube-system'}}}

ALL_OPTIONS = {
    **INSTALLER,
    'replicaCount': 5,
    'clusterName': '007',
    'minReadySeconds': 7,
    'image': {'repository': 'registry.example/krita', 'tag': '1'},
    'imagePullSecrets': [{'name': 'registry'}],
    'config': {
        'log_format': 'json',
        'log_level': None,
        'connections_max': 1000000,
        'cors_origins': ['https://a', 'https://b'],
    },
    'tracing': {'endpoint': 'https://collector/$(KRITA_ZONE)', 'headersSecret': '1', 'caSecret': 'true'},
    'env': [{'name': 'RUST_LOG', 'value': 'debug'}],
    'resources': {'limits': {'cpu': None}},
    'storage': {'size': '1Ti', 'className': 'fast'},
    'spread': {'hosts': 'preferred', 'zones': 'required'},
    'nodeSelector': {'pool': 'databases'},
    'nodeAffinity': {
        'requiredDuringSchedulingIgnoredDuringExecution': {
            'nodeSelectorTerms': [{'matchExpressions': [{'key': 'ssd', 'operator': 'Exists'}]}]
        }
    },
    'tolerations': [{'key': 'databases', 'operator': 'Exists'}],
    'priorityClassName': 'high',
    'podLabels': {'team': 'a'},
    'podAnnotations': {'note': 'a: "b"'},
    'service': {'type': 'LoadBalancer', 'annotations': {'internal': 'true'}},
    'tls': {'extraHosts': ['db.example'], 'extraIPs': ['192.0.2.1'], 'certManager': {'enabled': True}},
    'monitoring': {
        'labels': {'release': 'prometheus'},
        'podMonitor': {'enabled': True, 'tokenSecret': 'prometheus'},
        'rules': {'enabled': True},
    },
    'backup': {
        'enabled': True,
        'location': "s3://bucket/$$ 'bank'",
        'recipients': ['age1example'],
        'keep': '30d',
        'tokenSecret': 'backup',
        'envFrom': [{'secretRef': {'name': 'aws'}}],
        'serviceAccountName': 'backup',
    },
}

OWN_RESOURCES = {
    'formNewCluster': False,
    'adminToken': {'existingSecret': 'token'},
    'tls': {'existingSecret': 'certificate'},
    'seccomp': {'localhostProfile': 'krita.json'},
    # A key without a value removes the default.
    **dict.fromkeys(['config', 'nodeSelector', 'podLabels', 'podAnnotations', 'podSecurityContext', 'resources']),
    **dict.fromkeys(['tracing', 'jwt', 'encryption', 'initContainers', 'volumes', 'volumeMounts']),
}

SECURED = {
    'jwt': {'serviceAccounts': {'issuer': 'https://cluster'}, 'issuers': [{'issuer': 'https://a', 'audience': '$$'}]},
    'encryption': {'keySecret': '1'},
    'serviceAccountName': 'nodes',
    'volumes': [{'name': 'audit', 'emptyDir': {}}],
    'volumeMounts': [{'name': 'audit', 'mountPath': '/audit'}],
    'backup': {'enabled': True, 'location': 's3://a/b', 'serviceAccountName': 'backup', 'serviceAccountToken': True},
}

# Bad values, and what the error must say.
MISTAKES = {
    'replicaCount=0': 'replicaCount',
    'replicas=5': 'replicas',
    'storage.size=large': 'size',
    'config.insecure=true': 'config.insecure must not be set',
    'config.log_level.krita=debug': 'log_level',
    'config.trace_headers=a': 'use tracing.headersSecret',
    'tracing.endpoint=collector:4318': 'endpoint',
    'tracing.endpoint=http://a,config.trace_endpoint=http://b': 'must not both be set',
    'config.jwt_issuers[0].issuer=a': 'use jwt.issuers',
    'jwt.issuers[0].issuer=https://a': 'audience',
    'config.audit_reads[0]=': 'must not be empty',
    'encryption.keySecret=a,config.encryption_key_command=b': 'must not both be set',
    'standby.enabled=true,standby.location=s3://a/b,standby.serviceAccountToken=true': 'requires serviceAccountName',
    'podSecurityContext.fsGroup=null': 'fsGroup must be set',
    'backup.enabled=true': 'backup.location must be',
    'backup.enabled=true,backup.existingClaim=a,backup.location=/backups/../b': 'backup.location must be',
    'monitoring.podMonitor.enabled=true': 'tokenSecret must name a secret',
    'tls.existingSecret=a,tls.certManager.enabled=true': 'must not both be set',
}


def define_resource(api, group, kind):
    """Defines another project's resource without its schema, so the API server checks only the metadata."""
    plural = f'{kind.lower()}s'
    schema = {'openAPIV3Schema': {'type': 'object', 'x-kubernetes-preserve-unknown-fields': True}}
    versions = [{'name': 'v1', 'served': True, 'storage': True, 'schema': schema}]
    spec = {'group': group, 'scope': 'Namespaced', 'names': {'kind': kind, 'plural': plural}, 'versions': versions}
    definition = {'metadata': {'name': f'{plural}.{group}'}, 'spec': spec}
    api.create('/apis/apiextensions.k8s.io/v1/customresourcedefinitions', definition)
    wait_until(f'{kind} is defined', lambda: api.get(f'/apis/{group}/v1/{plural}'))


def accept(api, release, values):
    """Lints and renders the chart, and returns the resources as the API server would store them."""
    options = ('--namespace=db', '--values=-')
    api.run('helm', 'lint', '--strict', CHART, *options, text=json.dumps(values))
    rendered = api.run('helm', 'template', release, CHART, *options, text=json.dumps(values))
    # The context's namespace is db, and kubectl accepts another one only if --namespace is absent.
    create = ('kubectl', 'create', '--dry-run=server', '--validate=strict', '--warnings-as-errors', '--filename=-')
    lines = api.run(*create, '--output=jsonpath={@}{"\\n"}', text=rendered).splitlines()
    return {(it['kind'], it['metadata']['name']): it for it in map(json.loads, lines)}


def check_secured(resources):
    """The files that the settings name are mounted, and the nodes accept the archiver's JWT."""

    def pod(kind, name):
        spec = resources[kind, name]['spec']['template']['spec']
        sources = [it for source in spec['volumes'][0]['projected']['sources'] for it in source.values()]
        return spec, {f'/etc/krita/{file["path"]}': it for it in sources for file in it.get('items', [it])}

    node, files = pod('StatefulSet', 'krita')
    settings = dict(expand(word, {}).split('=', 2)[1:] for word in node['containers'][0]['command'][2:])
    provider, accounts = json.loads(settings['jwt_issuers'])
    assert [provider] == SECURED['jwt']['issuers'] and node['serviceAccountName'] == 'nodes'
    assert files[settings['encryption_key_file']]['name'] == '1'
    assert files[accounts['ca_file']]['name'] == 'kube-root-ca.crt' and 'audience' not in files[accounts['token_file']]
    _, files = pod('Deployment', 'krita-backup')
    assert files['/etc/krita/admin.token']['audience'] == accounts['audience'] == 'krita.db.svc.cluster.local'


def accepted(api):
    for kind in ('Issuer', 'Certificate'):
        define_resource(api, 'cert-manager.io', kind)
    for kind in ('PodMonitor', 'PrometheusRule'):
        define_resource(api, 'monitoring.coreos.com', kind)

    def kinds(resources):
        return {kind for kind, _ in resources}

    required = {'StatefulSet', 'Service', 'ConfigMap', 'PodDisruptionBudget', 'Job', 'Secret'}
    default = required | {'ServiceAccount', 'Role', 'RoleBinding'}
    assert kinds(accept(api, 'krita', {})) == default
    assert kinds(accept(api, 'krita', INSTALLER)) == default | {'DaemonSet'}
    assert api.run('helm', 'template', 'krita', CHART) == api.run('helm', 'template', 'krita', CHART)
    assert kinds(accept(api, 'krita', OWN_RESOURCES)) == required
    check_secured(accept(api, 'krita', SECURED))
    issued = accept(api, 'krita', {**INSTALLER, 'tls': {'certManager': {'enabled': True, 'issuerRef': {'name': 'a'}}}})
    assert 'Issuer' not in kinds(issued) and issued['Certificate', 'krita']['spec']['issuerRef'] == {'name': 'a'}

    longest = 'a' * 38
    resources, name = accept(api, longest, ALL_OPTIONS), f'{longest}-krita'
    assert kinds(resources) >= {'Issuer', 'Certificate', 'PodMonitor', 'PrometheusRule', 'Deployment', 'CronJob'}
    rules = [rule for group in resources['PrometheusRule', name]['spec']['groups'] for rule in group['rules']]
    assert len(rules) == (CHART / 'files/krita.rules.yml').read_text().count('- alert:')
    pod = resources['StatefulSet', name]['spec']['template']['spec']
    assert 'KRITA_CORES' in [it['name'] for it in pod['containers'][0]['env']], 'there is no CPU limit'
    flags = ['--set=connections_max=1000000', '--set=cors_origins=https://a,https://b', '--set=log_format=json']
    node, archiver = pod['containers'][0], resources['Deployment', f'{name}-backup']['spec']['template']['spec']
    variables = {it['name']: it.get('value', it.get('valueFrom')) for it in node['env']}
    command = [expand(word, {'KRITA_ZONE': 'a'}) for word in node['command']]
    assert command[2:] == [f'--set=trace_endpoint={ALL_OPTIONS["tracing"]["endpoint"]}', *flags], command
    assert expand(archiver['containers'][0]['command'][3], {}) == ALL_OPTIONS['backup']['location']
    assert variables['KRITA_TRACE_HEADERS'] == {'secretKeyRef': {'name': '1', 'key': 'headers'}}
    (authority,) = pod['volumes'][0]['projected']['sources'][3]['secret']['items']
    assert variables['SSL_CERT_FILE'] == f'/etc/krita/{authority["path"]}'
    secret = resources['Certificate', name]['spec']['secretName']
    assert pod['volumes'][0]['projected']['sources'][2]['secret']['name'] == secret
    config = resources['ConfigMap', name]['data']['krita.yaml']
    assert node['readinessProbe']['initialDelaySeconds'] == 7
    own = f'node_id: a\ntoken: a\nadvertised_address: {name}-0.{name}-nodes.db.svc.cluster.local:8080\n'
    (DIRECTORY / 'krita.yaml').write_text(config + own)
    api.run(PROGRAMS / 'kritactl', 'config', 'check', 'krita.yaml')

    for values, message in MISTAKES.items():
        result = api.attempt('helm', 'template', 'krita', CHART, '--set', values)
        assert result.returncode != 0 and message in result.stderr, (values, result.stderr)
    for release, message in {f'{longest}a': 'too long', 'a.b': 'no dot', '1st': 'start with a letter'}.items():
        assert message in api.attempt('helm', 'template', release, CHART).stderr, release


class Release:
    """The release krita, and an application that writes to it through the ready pods."""

    def __init__(self, api, kubelet):
        self.api, self.kubelet = api, kubelet
        self.values = {
            'replicaCount': 3,
            'minReadySeconds': 1,
            'spread': {'zones': 'required'},
            # Small nodes, because all of them share this machine.
            'config': {'cores': 1, 'pin_cpus': 'off', 'segment_bytes': '4MiB', 'memtable_bytes': '16MiB'},
        }
        self.written, self.stop, self.stopped = 0, threading.Event(), threading.Event()

    def helm(self, verb, **changes):
        command = ('helm', verb, 'krita', CHART, '--values=-', '--timeout=5m')
        return self.api.attempt(*command, text=json.dumps({**self.values, **changes}))

    def change(self, verb, **changes):
        result = self.helm(verb, **changes)
        assert result.returncode == 0, result.stderr
        self.values.update(changes)
        self.await_nodes(self.values['replicaCount'])

    def nodes(self):
        pods = list(self.kubelet.pods.values())
        return [pod for pod in pods if pod.container['name'] == 'krita' and not pod.deleted.is_set()]

    def control(self, *words, pod='krita-0'):
        result = self.kubelet.pod(pod).execute('kritactl', *words)
        assert result.returncode == 0, (words, result.stdout, result.stderr)
        return result.stdout

    def members(self):
        result = self.kubelet.pod('krita-0').execute('kritactl', 'node', 'list', '-o', 'json')
        return [json.loads(line) for line in result.stdout.splitlines()]

    def number(self, name):
        (number,) = [it['node_number'] for it in self.members() if it['node_id'] == name]
        return number

    def await_nodes(self, count):
        """Waits until `count` pods are up to date and ready, and are the only members of a healthy cluster."""

        def is_rolled_out():
            found = self.api.get('/apis/apps/v1/namespaces/db/statefulsets/krita')
            counts = [found['status'].get(key) for key in ('replicas', 'readyReplicas', 'updatedReplicas')]
            is_current = found['status'].get('observedGeneration') == found['metadata']['generation']
            return is_current and counts == [count] * 3 and sum(pod.is_ready for pod in self.nodes()) == count

        wait_until(f'{count} pods are ready', is_rolled_out, 300)
        names = [f'krita-{ordinal}' for ordinal in range(count)]
        wait_until(f'the members are {names}', lambda: sorted(it['node_id'] for it in self.members()) == names)
        wait_until(
            'they are healthy', lambda: self.kubelet.pod('krita-0').execute('kritactl', 'status').returncode == 0
        )

    def secret(self, name, key):
        return base64.b64decode(self.api.get(f'{NAMESPACE}/secrets/{name}')['data'][key]).decode()

    def connect(self):
        """Fetches the application's credentials, once: no later step may invalidate them."""
        self.tls = ssl.create_default_context(cadata=self.secret('krita-tls', 'ca.crt'))
        self.tls.verify_flags |= ssl.VERIFY_X509_STRICT
        self.token = self.control('token', 'create', 'shop', '--read', 'shop/', '--write', 'shop/').strip()

    def request(self, pod, method, key, body=None, token=None, host='krita.db.svc.cluster.local'):
        connection = http.client.HTTPConnection(host)
        try:
            plain = socket.create_connection((pod.address, 8080), timeout=10)
            connection.sock = self.tls.wrap_socket(plain, server_hostname=host)
            connection.request(method, f'/v1/kv/{key}', body, {'Authorization': f'Bearer {token or self.token}'})
            return connection.getresponse().status
        except (OSError, http.client.HTTPException):
            return None
        finally:
            connection.close()

    def write(self):
        """Puts keys until it is stopped. Each put may be retried, but no step may cause an outage."""

        def put():
            ready = [pod for pod in self.nodes() if pod.is_ready]
            key = f'shop/{self.written}'
            return ready and self.request(ready[self.written % len(ready)], 'PUT', key, key) in (200, 201)

        while not self.stop.wait(0.2):
            wait_until('a put succeeds', put, 30)
            self.written += 1
        self.stopped.set()

    def check_data(self):
        listed = self.kubelet.pod('krita-0').execute('kritaclient', 'list-keys').stdout.split()
        assert self.written > 0 and set(listed) == {f'shop/{number}' for number in range(self.written)}
        wait_until(
            'the replicas agree', lambda: self.kubelet.pod('krita-0').execute('kritactl', 'verify').returncode == 0
        )

    def evict(self, name):
        eviction = {'apiVersion': 'policy/v1', 'kind': 'Eviction', 'metadata': {'name': name}}
        return self.api.request('POST', f'{NAMESPACE}/pods/{name}/eviction', eviction)[0]


def install(release):
    release.change('install')
    release.connect()
    pod = release.kubelet.pod('krita-0')
    wait_until('the token is valid', lambda: release.request(pod, 'GET', 'shop/a') == 404)
    assert release.request(pod, 'GET', 'shop/a', token='wrong') == 401
    assert 'warning' not in release.control('cert', 'show', '/etc/krita/certs')
    assert len({pod.host for pod in release.nodes()}) == 3
    assert sorted(member['zone'] for member in release.members()) == ['a', 'b', 'c']
    assert 'I/O backend: poll' in release.control('status')
    background(release.write)


def evict_a_pod(release):
    kubelet, number = release.kubelet, release.number('krita-1')
    old = kubelet.pod('krita-1')
    kubelet.held.add('krita-1')
    wait_until('the budget allows an eviction', lambda: release.evict('krita-1') == 201)
    wait_until('the pod is replaced', lambda: kubelet.pod('krita-1') is not old)
    assert release.evict('krita-2') == 429, 'the budget must protect the quorum'
    assert 'while krita-1 is not ready' in release.helm('upgrade', image={'tag': 'next'}).stderr
    kubelet.held.clear()
    release.await_nodes(3)
    assert kubelet.pod('krita-1').address != old.address and release.number('krita-1') == number


def upgrade(release):
    before, is_done, fewest = release.nodes(), threading.Event(), [3]

    def count_ready():
        while not is_done.wait(0.05):
            fewest[0] = min(fewest[0], sum(pod.is_ready for pod in release.nodes()))

    background(count_ready)
    token = release.secret('krita-admin', 'token')
    config, tracing = {**release.values['config'], 'log_format': 'json'}, {'endpoint': 'http://127.0.0.1:4318'}
    release.change('upgrade', image={'tag': 'next'}, config=config, tracing=tracing, **INSTALLER)
    is_done.set()
    assert 'I/O backend: io_uring' in release.control('status')
    assert fewest == [2] and [pod.exit_codes for pod in before] == [[0]] * 3
    assert release.secret('krita-admin', 'token') == token


def roll_back_a_wrong_setting(release):
    kubelet = release.kubelet
    old = kubelet.pod('krita-2')
    others = set(release.nodes()) - {old}
    assert release.helm('upgrade', config={'mistake': 1}).returncode == 0
    wait_until('the new pod fails', lambda: (new := kubelet.pod('krita-2')) is not old and new.exit_codes)
    failing = kubelet.pod('krita-2')
    assert 'mistake' in failing.log.read_text()
    release.api.run('helm', 'rollback', 'krita', '--timeout=5m')
    release.await_nodes(3)
    assert others < set(release.nodes())
    failing.exit_codes.clear()


def add_a_host_name_and_backups(release):
    before = release.nodes()
    claim = {'accessModes': ['ReadWriteMany'], 'resources': {'requests': {'storage': '1Gi'}}}
    release.api.create(f'{NAMESPACE}/persistentvolumeclaims', {'metadata': {'name': 'backups'}, 'spec': claim})
    backup = {'enabled': True, 'existingClaim': 'backups', 'location': '/backups/bank', 'keep': '30d'}
    release.change('upgrade', tls={'extraHosts': ['db.example']}, backup=backup)
    for pod in before:
        wait_until('the certificate is reloaded', lambda: release.request(pod, 'GET', 'shop/a', host='db.example'))
    assert release.nodes() == before


def keep_secrets_that_helm_owns(release):
    """Chart 0.2.0 has made its secrets part of the release."""
    secrets = ('secret', 'krita-admin', 'krita-ca')
    owner = ('meta.helm.sh/release-name=krita', 'meta.helm.sh/release-namespace=db')
    release.api.run('kubectl', 'annotate', *secrets, *owner)
    release.api.run('kubectl', 'label', *secrets, 'app.kubernetes.io/managed-by=Helm')
    before = release.secret('krita-admin', 'token'), release.secret('krita-tls', 'ca.crt')
    release.api.run('kubectl', 'delete', 'secret', 'krita-tls')
    release.change('upgrade')
    assert 'krita-secrets' not in release.api.run('helm', 'get', 'hooks', 'krita')
    assert (release.secret('krita-admin', 'token'), release.secret('krita-tls', 'ca.crt')) == before


def lose_the_secret_of_the_ca(release):
    certificate = release.secret('krita-tls', 'tls.crt')
    release.api.run('kubectl', 'delete', 'secret', 'krita-ca')
    assert 'krita-ca is missing' in release.helm('upgrade').stderr
    release.change('upgrade', tls={'existingSecret': 'krita-tls'})
    assert release.secret('krita-tls', 'tls.crt') == certificate


def collect_a_support_bundle(release):
    release.control('support-bundle', '/var/lib/krita/bundle.tar.gz')


def scale_up(release):
    before, certificate = release.nodes(), release.secret('krita-tls', 'tls.crt')
    release.change('upgrade', replicaCount=5)
    assert set(before) < set(release.nodes()) and release.secret('krita-tls', 'tls.crt') == certificate
    wait_until('the data has spread', lambda: 'krita-4' in release.control('shard', 'list'))


def scale_down(release):
    before = release.nodes()
    assert 'pre-upgrade' in release.helm('upgrade', replicaCount=2).stderr, 'two nodes cannot hold three replicas'
    jobs = [pod for pod in release.kubelet.pods.values() if pod.container['name'] == 'shrink']
    assert jobs[-1].exit_codes == [1] and 'replication_factor' in jobs[-1].log.read_text()
    assert release.nodes() == before
    release.change('upgrade', replicaCount=3)
    assert set(release.nodes()) < set(before)


def scale_up_on_an_old_volume_and_roll_back(release):
    assert release.api.get(f'{NAMESPACE}/persistentvolumeclaims/data-krita-3')
    release.change('upgrade', replicaCount=4)
    release.api.run('helm', 'rollback', 'krita', '--timeout=5m')
    release.values['replicaCount'] = 3
    release.await_nodes(3)


def lose_a_volume(release):
    old, number = release.kubelet.pod('krita-0'), release.number('krita-0')
    release.api.run('kubectl', 'delete', 'pvc', 'data-krita-0', '--wait=false')
    release.api.run('kubectl', 'delete', 'pod', 'krita-0')
    wait_until('the new pod is ready', lambda: (new := release.kubelet.pod('krita-0')) is not old and new.is_ready)
    release.await_nodes(3)
    assert release.number('krita-0') != number


def check_the_backups(release):
    release.stop.set()
    release.stopped.wait()
    release.check_data()
    release.api.run('kubectl', 'create', 'job', 'prune', '--from=cronjob/krita-prune')
    release.api.run('kubectl', 'wait', 'job/prune', '--for=condition=complete', '--timeout=2m')
    (archiver,) = [pod for pod in release.kubelet.pods.values() if pod.container['name'] == 'backup']
    release.control('backup', 'verify', '/backups/bank', pod=archiver.name)
    restore = ('kritactl', 'backup', 'restore', '/backups/bank', '--prefix', 'shop/', '--dry-run')
    wait_until('every key is archived', lambda: f' {release.written} unchanged' in archiver.execute(*restore).stdout)


def reinstall(release):
    release.api.run('helm', 'uninstall', 'krita')
    wait_until('the pods are gone', lambda: not release.api.get(f'{NAMESPACE}/pods?labelSelector=!job-name')['items'])
    release.change('install')
    release.check_data()
    assert release.request(release.kubelet.pod('krita-0'), 'GET', 'shop/0') == 200


def lose_all_volumes(release):
    """The job forms no second cluster when it runs again, as it does under Argo CD or after a rollback."""
    kubelet, old = release.kubelet, release.nodes()
    release.api.run('kubectl', 'delete', 'pvc', 'data-krita-0', 'data-krita-1', 'data-krita-2', '--wait=false')
    release.api.run('kubectl', 'delete', 'pod', 'krita-0', 'krita-1', 'krita-2')

    def all_wait():
        new = [pod for pod in release.nodes() if pod not in old and pod.log.exists()]
        return sum('waiting for its cluster' in pod.log.read_text() for pod in new) == 3

    wait_until('the pods wait for their cluster', all_wait)
    template = ('helm', 'template', 'krita', CHART, '--values=-', '--show-only=templates/forming.yaml')
    rendered = release.api.run(*template, text=json.dumps(release.values))
    release.api.run('kubectl', 'apply', '--filename=-', text=rendered)
    job = ('job', '--selector=app.kubernetes.io/component=forming')
    release.api.run('kubectl', 'wait', *job, '--for=condition=complete', '--timeout=2m')
    assert all_wait() and not any(pod.is_ready for pod in release.nodes())
    assert kubelet.pod('krita-0').execute('kritactl', 'cluster', 'create').returncode == 0
    release.await_nodes(3)


def lifecycle(api):
    api.start_controllers()
    release = Release(api, Kubelet(api, PROGRAMS, zones='aabbcc'))
    steps = (
        install,
        evict_a_pod,
        upgrade,
        roll_back_a_wrong_setting,
        add_a_host_name_and_backups,
        scale_up,
        scale_down,
        scale_up_on_an_old_volume_and_roll_back,
        lose_a_volume,
        check_the_backups,
        reinstall,
        keep_secrets_that_helm_owns,
        lose_the_secret_of_the_ca,
        collect_a_support_bundle,
        lose_all_volumes,
    )
    for step in steps:
        started = time.monotonic()
        step(release)
        print(f'{step.__name__}: {time.monotonic() - started:.0f} s, {release.written} puts so far', flush=True)
    for pod in release.kubelet.pods.values():
        assert pod.container['name'] != 'krita' or pod.exit_codes in ([], [0]), f'{pod.name}: {pod.exit_codes}'


if __name__ == '__main__':
    # Named network namespaces are files in /run.
    subprocess.run(['mount', '-t', 'tmpfs', 'tmpfs', '/run'], check=True)
    subprocess.run(['ip', 'link', 'set', 'lo', 'up'], check=True)
    control_plane = ControlPlane(DIRECTORY)
    control_plane.create_namespace('db', 'restricted')
    {'accepted': accepted, 'lifecycle': lifecycle}[SCENARIO](control_plane)
