"""A stand-in for the kubelets, the volume provisioner and the DNS server of a Kubernetes cluster.

It runs each scheduled pod as real processes, with the pod's command, environment, volumes, user, seccomp profile and
probes, and reports the pod's status. Each pod gets a network namespace and a new address on a private bridge.
It does not pull images, enforce resource limits or route service addresses.
"""

import base64
import http.client
import itertools
import json
import os
import re
import socket
import ssl
import struct
import subprocess
import sys
import threading
import time
import traceback
from pathlib import Path

from control_plane import PORT, SERVICE_ADDRESS

GATEWAY = '10.244.0.1'
LIBRARIES = [path for path in ('/lib', '/lib64', '/usr/lib', '/usr/lib64') if os.path.isdir(path)]

# Stands in for a container runtime's default seccomp profile.
URING_CALLS = ['io_uring_setup', 'io_uring_enter', 'io_uring_register']
RUNTIME_DEFAULT = {
    'defaultAction': 'SCMP_ACT_ALLOW',
    'syscalls': [{'names': URING_CALLS, 'action': 'SCMP_ACT_ERRNO', 'errnoRet': 1}],
}

# Like the kubelet's, the probes do not verify certificates.
PROBE_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
PROBE_TLS.check_hostname = False
PROBE_TLS.verify_mode = ssl.CERT_NONE


def ip(words):
    subprocess.run(['ip', *words.split()], check=True)


def expand(text, variables):
    """Replaces $(NAME) with a variable that is set, and $$ with $."""
    return re.sub(r'\$\$|\$\((\w+)\)', lambda it: variables.get(it[1], it[0]) if it[1] else '$', text)


def background(function):
    """Runs a function in a thread. An exception ends the whole test."""

    def guarded():
        try:
            function()
        except Exception:
            traceback.print_exc()
            os._exit(1)

    threading.Thread(target=guarded, daemon=True).start()


def now():
    return time.strftime('%Y-%m-%dT%H:%M:%SZ', time.gmtime())


class Kubelet:
    """Acts for all hosts. `programs` is the directory of kritad, kritactl and kritaclient."""

    def __init__(self, api, programs, zones):
        self.api, self.programs, self.directory = api, programs, api.directory
        self.pods = {}
        self.records = {}
        self.numbers = itertools.count(2)
        # The names of the pods whose containers must not start.
        self.held = set()
        ip('link add pods type bridge')
        ip(f'address add {GATEWAY}/24 dev pods')
        ip(f'address add {SERVICE_ADDRESS}/32 dev pods')
        ip('link set pods up')
        (self.directory / 'resolv.conf').write_text(f'nameserver {GATEWAY}\n')
        for number, zone in enumerate(zones):
            self.add_host(f'host{number}', zone)
        background(self.serve_names)
        background(self.follow)

    def add_host(self, name, zone):
        labels = {'kubernetes.io/hostname': name, 'kubernetes.io/os': 'linux', 'topology.kubernetes.io/zone': zone}
        capacity = {'cpu': '8', 'memory': '32Gi', 'pods': '20'}
        status = {'capacity': capacity, 'conditions': [{'type': 'Ready', 'status': 'True'}]}
        self.api.create('/api/v1/nodes', {'metadata': {'name': name, 'labels': labels}, 'status': status})

    def pod(self, name):
        """The newest pod with this name."""
        return [pod for pod in list(self.pods.values()) if pod.name == name][-1]

    def follow(self):
        provisioned = set()
        while True:
            for claim in self.api.get('/api/v1/persistentvolumeclaims')['items']:
                if claim['metadata']['uid'] not in provisioned:
                    provisioned.add(claim['metadata']['uid'])
                    self.provision(claim)
            listed = {pod['metadata']['uid']: pod for pod in self.api.get('/api/v1/pods')['items']}
            for uid, pod in listed.items():
                if uid not in self.pods and 'nodeName' in pod['spec']:
                    self.pods[uid] = Pod(self, pod)
            for uid, pod in self.pods.items():
                if uid not in listed or 'deletionTimestamp' in listed[uid]['metadata']:
                    pod.deleted.set()
            self.records = dict(self.pod_names())
            time.sleep(0.5)

    def provision(self, claim):
        reference = {key: claim['metadata'][key] for key in ('namespace', 'name', 'uid')}
        spec = {
            'capacity': claim['spec']['resources']['requests'],
            'accessModes': claim['spec']['accessModes'],
            'claimRef': reference,
            'hostPath': {'path': str(self.directory / 'volumes' / reference['uid'])},
        }
        self.api.create('/api/v1/persistentvolumes', {'metadata': {'name': reference['uid']}, 'spec': spec})

    def pod_names(self):
        for endpoints in self.api.get('/apis/discovery.k8s.io/v1/endpointslices')['items']:
            metadata = endpoints['metadata']
            domain = f'{metadata["labels"]["kubernetes.io/service-name"]}.{metadata["namespace"]}.svc.cluster.local'
            for endpoint in endpoints['endpoints'] or []:
                if 'hostname' in endpoint and endpoint['conditions']['ready']:
                    yield f'{endpoint["hostname"]}.{domain}', endpoint['addresses'][0]

    def serve_names(self):
        """Answers DNS queries (RFC 1035) for the names that headless services give to pods."""
        server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        server.bind((GATEWAY, 53))
        while True:
            query, client = server.recvfrom(512)
            labels, end = [], 12
            while length := query[end]:
                labels.append(query[end + 1 : end + 1 + length].decode())
                end += 1 + length
            address, answer = self.records.get('.'.join(labels)), b''
            if address and query[end + 1 : end + 3] == b'\0\1':
                answer = struct.pack('>HHHIH', 0xC00C, 1, 1, 5, 4) + socket.inet_aton(address)
            header = struct.pack('>HHHHH', 0x8580 if address else 0x8583, 1, bool(answer), 0, 0)
            server.sendto(query[:2] + header + query[12 : end + 5] + answer, client)


class Pod:
    """One pod with one container, from its scheduling to its deletion."""

    def __init__(self, kubelet, pod):
        self.kubelet, self.api = kubelet, kubelet.api
        self.metadata, self.spec = pod['metadata'], pod['spec']
        self.name, self.number = self.metadata['name'], next(kubelet.numbers)
        self.address = f'10.244.0.{self.number}'
        self.namespace = f'/api/v1/namespaces/{self.metadata["namespace"]}'
        self.directory = kubelet.directory / 'pods' / f'{self.name}.{self.number}'
        self.host = kubelet.directory / 'hosts' / self.spec['nodeName']
        (self.container,) = self.spec['containers']
        self.deleted = threading.Event()
        self.process, self.is_ready, self.exit_codes = None, False, []
        self.volumes, self.specs = {}, itertools.count()
        (self.directory / 'root').mkdir(parents=True)
        self.log = self.directory / 'log'
        background(self.live)

    def execute(self, *command):
        """Like `kubectl exec`."""
        return subprocess.run(self.launcher(self.container, command), capture_output=True, text=True, timeout=120)

    def live(self):
        space = f'pod{self.number}'
        ip(f'netns add {space}')
        ip(f'link add {space} master pods up type veth peer name eth0 netns {space}')
        for words in (f'address add {self.address}/24 dev eth0', 'link set eth0 up', 'link set lo up'):
            ip(f'-n {space} {words}')
        ip(f'-n {space} route add {SERVICE_ADDRESS} via {GATEWAY}')
        phase = 'Pending'
        self.report(phase)
        while phase in ('Pending', 'Running') and not self.deleted.wait(0.5):
            if self.name in self.kubelet.held or not self.mount_volumes() or not self.has_profile():
                continue
            for container in self.spec.get('initContainers', []) if phase == 'Pending' else []:
                assert self.start(container).wait() == 0, self.log.read_text()
            self.process = self.start(self.container)
            self.report('Running')
            code = self.supervise()
            self.exit_codes.append(code)
            policy = self.spec['restartPolicy']
            restarts = not self.deleted.is_set() and (policy == 'Always' or (policy == 'OnFailure' and code != 0))
            phase = 'Running' if restarts else 'Failed' if code else 'Succeeded'
            self.is_ready = False
            self.report(phase, code)
        self.deleted.wait()
        ip(f'link delete {space}')
        ip(f'netns delete {space}')
        options = {'gracePeriodSeconds': 0, 'preconditions': {'uid': self.metadata['uid']}}
        self.api.request('DELETE', f'{self.namespace}/pods/{self.name}', options)

    def supervise(self):
        """Probes the container until it exits or must stop. Returns its exit code."""
        probes = {kind: self.container[kind] for kind in ('readinessProbe', 'livenessProbe') if kind in self.container}
        due, failures = dict.fromkeys([*probes, 'volumes'], 0), dict.fromkeys(probes, 0)
        due.update({kind: time.monotonic() + probe.get('initialDelaySeconds', 0) for kind, probe in probes.items()})
        if 'readinessProbe' not in probes:
            self.set_ready(True)
        while self.process.poll() is None and not self.deleted.wait(0.2):
            if due['volumes'] <= time.monotonic():
                due['volumes'] = time.monotonic() + 5
                self.mount_volumes()
            for kind, probe in probes.items():
                if due[kind] <= time.monotonic():
                    due[kind] = time.monotonic() + probe['periodSeconds']
                    failures[kind] = 0 if self.passes(probe) else failures[kind] + 1
                    if kind == 'livenessProbe':
                        assert failures[kind] < probe['failureThreshold'], f'{self.name} fails its liveness probe'
                    elif failures[kind] == 0 or failures[kind] >= probe['failureThreshold']:
                        self.set_ready(failures[kind] == 0)
        self.is_ready = False
        self.process.terminate()
        try:
            code = self.process.wait(self.spec['terminationGracePeriodSeconds'])
        except subprocess.TimeoutExpired:
            self.process.kill()
            code = self.process.wait()
        return code if code >= 0 else 128 - code

    def passes(self, probe):
        target = probe['httpGet']
        assert target['scheme'] == 'HTTPS'
        (port,) = [it['containerPort'] for it in self.container['ports'] if it['name'] == target['port']]
        connection = http.client.HTTPSConnection(self.address, port, context=PROBE_TLS, timeout=probe['timeoutSeconds'])
        try:
            connection.request('GET', target['path'])
            return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()

    def set_ready(self, is_ready):
        if is_ready != self.is_ready:
            self.is_ready = is_ready
            self.report('Running')

    def report(self, phase, code=None):
        ready = {'type': 'Ready', 'status': str(self.is_ready), 'lastTransitionTime': now()}
        status = {'phase': phase, 'podIP': self.address, 'podIPs': [{'ip': self.address}], 'conditions': [ready]}
        if phase in ('Failed', 'Succeeded'):
            state = {'terminated': {'exitCode': code, 'finishedAt': now()}}
            status['containerStatuses'] = [{'name': self.container['name'], 'state': state}]
        patch = {'metadata': {'uid': self.metadata['uid']}, 'status': status}
        code, body = self.api.request('PATCH', f'{self.namespace}/pods/{self.name}/status', patch)
        assert code == 200 or self.deleted.wait(5), body

    def mount_volumes(self):
        """Creates or updates the volumes. Returns false if a source does not exist yet."""
        group = self.spec['securityContext'].get('fsGroup')
        for volume in self.spec.get('volumes', []):
            path, files, mode = self.directory / volume['name'], {}, 0
            if 'hostPath' in volume:
                path = self.host / volume['hostPath']['path'].lstrip('/')
            elif 'persistentVolumeClaim' in volume:
                claim = self.api.get(
                    f'{self.namespace}/persistentvolumeclaims/{volume["persistentVolumeClaim"]["claimName"]}'
                )
                path = self.kubelet.directory / 'volumes' / claim['metadata']['uid']
                # The root of a new file system is not empty.
                (path / 'lost+found').mkdir(parents=True, exist_ok=True)
            elif 'emptyDir' not in volume:
                projection = volume.get('projected') or {**volume['configMap'], 'sources': [volume]}
                files, mode = self.project(projection['sources']), projection['defaultMode']
                if files is None:
                    return False
            path.mkdir(parents=True, exist_ok=True)
            if group:
                os.chown(path, 0, group)
                path.chmod(0o2775)
            for name, content in files.items():
                (path / name).parent.mkdir(exist_ok=True)
                (path / '.new').write_bytes(content)
                (path / '.new').chmod(mode)
                (path / '.new').replace(path / name)
            self.volumes[volume['name']] = path
        return True

    def project(self, sources):
        files = {}
        for source in sources:
            if 'serviceAccountToken' in source:
                path = f'{self.namespace}/serviceaccounts/{self.spec["serviceAccountName"]}/token'
                token = self.api.create(path, {'spec': {}})['status']['token']
                files[source['serviceAccountToken']['path']] = token.encode()
                continue
            if 'downwardAPI' in source:
                for item in source['downwardAPI']['items']:
                    files[item['path']] = self.metadata[item['fieldRef']['fieldPath'].split('.')[1]].encode()
                continue
            kind, decode = ('secret', base64.b64decode) if 'secret' in source else ('configMap', str.encode)
            found = self.api.get(f'{self.namespace}/{kind.lower()}s/{source[kind]["name"]}')
            if found is None:
                return None
            for item in source[kind].get('items') or [{'key': key, 'path': key} for key in found['data']]:
                files[item['path']] = decode(found['data'][item['key']])
        return files

    def profile(self, container):
        name = container['securityContext'].get('seccompProfile', {}).get('localhostProfile')
        return name and self.host / 'var/lib/kubelet/seccomp' / name

    def has_profile(self):
        profile = self.profile(self.container)
        return profile is None or profile.exists()

    def environment(self, container):
        variables = {'KUBERNETES_SERVICE_HOST': SERVICE_ADDRESS, 'KUBERNETES_SERVICE_PORT': str(PORT)}
        for variable in container.get('env', []):
            if 'value' in variable:
                value = expand(variable['value'], variables)
            else:
                field = variable['valueFrom']['fieldRef']['fieldPath']
                label = re.fullmatch(r"metadata\.labels\['(.*)'\]", field)
                value = self.metadata['labels'].get(label[1], '') if label else self.metadata[field.split('.')[1]]
            variables[variable['name']] = value
        return {'PATH': '/usr/bin', **variables}

    def launcher(self, container, command):
        """The command that runs `command` in the container."""
        security = {**self.spec['securityContext'], **container['securityContext']}
        assert security['capabilities'] == {'drop': ['ALL']}
        # Like the real image, Krita's has no shell. Any other image is this machine's programs.
        programs = [
            (self.kubelet.programs / name, f'/usr/bin/{name}') for name in ('kritad', 'kritactl', 'kritaclient')
        ]
        image = programs if container['image'].startswith('krita:') else [('/usr/bin', '/usr/bin')]
        image += [(path, path) for path in (*LIBRARIES, '/sys')]
        image.append((self.kubelet.directory / 'resolv.conf', '/etc/resolv.conf'))
        mounts = [(source, path, True) for source, path in image]
        mounts += [(path, path, False) for path in ('/proc', '/dev/null', '/dev/urandom')]
        for mount in container.get('volumeMounts', []):
            mounts.append((self.volumes[mount['name']], mount['mountPath'], mount.get('readOnly', False)))
        profile = self.profile(container)
        spec = {
            'command': command,
            'environment': self.environment(container),
            'network': f'/run/netns/pod{self.number}',
            'root': self.directory / 'root',
            'mounts': mounts,
            'read_only': security['readOnlyRootFilesystem'],
            'user': security['runAsUser'],
            'group': security.get('runAsGroup', 0),
            'groups': [security['fsGroup']] if 'fsGroup' in security else [],
            'seccomp': json.loads(profile.read_text()) if profile else RUNTIME_DEFAULT,
        }
        path = self.directory / f'spec{next(self.specs)}.json'
        path.write_text(json.dumps(spec, default=str))
        return [sys.executable, '-B', Path(__file__).with_name('container.py'), path]

    def start(self, container):
        with open(self.log, 'a') as log:
            variables = self.environment(container)
            command = self.launcher(container, [expand(word, variables) for word in container['command']])
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
