"""A real Kubernetes control plane, and the commands that talk to it.

It must run in a private network namespace, because its ports are fixed.
"""

import http.client
import json
import os
import secrets
import ssl
import subprocess
import time

PORT = 6443

# The address of the service `kubernetes`, at which pods reach the API server.
SERVICE_ADDRESS = '10.96.0.1'

# No kubelet reports on the hosts, so the controllers that watch their health must stay off.
CONTROLLERS = (
    'statefulset,daemonset,deployment,replicaset,job,disruption,endpointslice,serviceaccount,garbagecollector,'
    'persistentvolume-binder,pvc-protection,pv-protection,root-ca-cert-publisher'
)


def wait_until(what, probe, seconds=180):
    """Calls `probe` until it returns a true value, and returns that."""
    deadline = time.monotonic() + seconds
    while not (found := probe()):
        assert time.monotonic() < deadline, f'timed out after {seconds} s waiting until {what}'
        time.sleep(0.3)
    return found


class ControlPlane:
    """etcd and kube-apiserver. Their processes end with the test's PID namespace."""

    def __init__(self, directory):
        self.directory = directory
        self.token = secrets.token_hex(16)
        self.config = directory / 'kubeconfig'
        # The tools see no other cluster, proxy or configuration.
        self.environment = {'PATH': os.environ['PATH'], 'HOME': str(directory), 'KUBECONFIG': str(self.config)}
        (directory / 'tokens').write_text(f'{self.token},admin,admin,system:masters\n')
        self.run('openssl', 'genrsa', '-out', 'accounts.key', '2048')
        self.start(
            'etcd',
            '--data-dir=etcd',
            '--unsafe-no-fsync',
            '--listen-client-urls=http://127.0.0.1:2379',
            '--advertise-client-urls=http://127.0.0.1:2379',
            '--listen-peer-urls=http://127.0.0.1:2380',
        )
        # From 1.35, this gate is on by default. It gives a pod the zone label of its host.
        minor = int(self.run('kube-apiserver', '--version').split('.')[1])
        self.start(
            'kube-apiserver',
            *(['--feature-gates=PodTopologyLabelsAdmission=true'] if minor < 35 else []),
            '--etcd-servers=http://127.0.0.1:2379',
            '--bind-address=0.0.0.0',
            '--advertise-address=127.0.0.1',
            f'--secure-port={PORT}',
            '--endpoint-reconciler-type=none',
            '--cert-dir=certs',
            '--token-auth-file=tokens',
            '--authorization-mode=RBAC',
            '--service-cluster-ip-range=10.96.0.0/24',
            '--service-account-issuer=https://127.0.0.1',
            '--service-account-key-file=accounts.key',
            '--service-account-signing-key-file=accounts.key',
            '--disable-admission-plugins=TaintNodesByCondition',
        )
        self.certificate = directory / 'certs/apiserver.crt'
        cluster = {'server': f'https://127.0.0.1:{PORT}', 'certificate-authority': str(self.certificate)}
        config = {
            'apiVersion': 'v1',
            'kind': 'Config',
            'clusters': [{'name': 'test', 'cluster': cluster}],
            'users': [{'name': 'test', 'user': {'token': self.token}}],
            'contexts': [{'name': 'test', 'context': {'cluster': 'test', 'user': 'test', 'namespace': 'db'}}],
            'current-context': 'test',
        }
        self.config.touch(0o600)
        self.config.write_text(json.dumps(config))
        wait_until('the API server is ready', self.is_ready)

    def is_ready(self):
        try:
            self.tls = ssl.create_default_context(cafile=self.certificate)
            return self.request('GET', '/readyz')[0] == 200
        except OSError:
            return False

    def start_controllers(self):
        shared = (f'--kubeconfig={self.config}', '--leader-elect=false', '--secure-port=0')
        own = (f'--controllers={CONTROLLERS}', f'--root-ca-file={self.certificate}')
        self.start('kube-controller-manager', *shared, *own)
        self.start('kube-scheduler', *shared)

    def start(self, *command):
        log = open(self.directory / f'{command[0]}.log', 'w')
        subprocess.Popen(command, cwd=self.directory, env=self.environment, stdout=log, stderr=log)

    def attempt(self, *command, text=''):
        """Runs a command, and returns its result."""
        options = {'cwd': self.directory, 'env': self.environment, 'capture_output': True, 'timeout': 600}
        return subprocess.run(command, input=text, text=True, **options)

    def run(self, *command, text=''):
        """Runs a command that must succeed, and returns its output."""
        result = self.attempt(*command, text=text)
        assert result.returncode == 0, f'{command}:\n{result.stdout}{result.stderr}'
        return result.stdout

    def request(self, method, path, body=None):
        """Returns the status and the body of the API server's response."""
        kind = 'application/merge-patch+json' if method == 'PATCH' else 'application/json'
        headers = {'Authorization': f'Bearer {self.token}', 'Content-Type': kind}
        connection = http.client.HTTPSConnection('127.0.0.1', PORT, context=self.tls, timeout=60)
        try:
            connection.request(method, path, body and json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def get(self, path):
        """Returns a resource, or None if it does not exist."""
        status, body = self.request('GET', path)
        assert status in (200, 404), body
        return json.loads(body) if status == 200 else None

    def create(self, path, resource):
        status, body = self.request('POST', path, resource)
        assert status == 201, body
        return json.loads(body)

    def create_namespace(self, name, level):
        """Creates a namespace that enforces a Pod Security Standard, and warns about workloads that violate it."""
        labels = {f'pod-security.kubernetes.io/{mode}': level for mode in ('enforce', 'warn')}
        self.create('/api/v1/namespaces', {'metadata': {'name': name, 'labels': labels}})
