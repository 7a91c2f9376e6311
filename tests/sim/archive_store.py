"""Test harness: an archive in an object store whose files can be slow, offline or lost."""

import asyncio

from msgspec.structs import replace

from corfu.archiver.files.file_tree import FileTree
from corfu.archiver.files.manifest import MANIFEST, Manifest, stored_file
from corfu.archiver.stores.store import BadFileError, OfflineFileError, StoreError, any_file
from corfu.messages import CommitManifest, ManifestCommit
from tests.sim.backup import Source
from tests.sim.harness import as_test

URL = "s3://bucket/archive"


class Bucket:
    def __init__(self):
        self.objects, self.faults, self.reads = {}, {}, []
        self.latency_s = 0.001

    async def put(self, name, data, *, frees_space=False):
        self.objects[name] = data

    async def delete(self, name):
        self.objects.pop(name, None)

    async def sizes(self, prefix="", *, where=any_file):
        await asyncio.sleep(self.latency_s * (1 + len(self.objects) // 1000))
        sizes = {name: len(data) for name, data in self.objects.items() if name.startswith(prefix)}
        return {name: size for name, size in sizes.items() if where(name, size)}

    async def get(self, name, position, length, *, fresh=False):
        self.reads.append(name)
        await asyncio.sleep(self.latency_s)
        while self.faults.get(name) == "slow":  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(1)
        if self.faults.get(name) == "offline":
            raise OfflineFileError(name, f"{name} is offline")
        if self.faults.get(name) == "failing":
            raise StoreError("internal error")
        if name not in self.objects or name in self.faults:
            raise BadFileError(name, "is missing")
        return self.objects[name][position : position + length]

    def read(self, file):
        return self.objects[file.name]

    def with_bytes(self, data):
        return [
            name for name, own in self.objects.items() if name.endswith(".data") and data in own
        ]

    def remove(self, suffix):
        self.objects = {k: v for k, v in self.objects.items() if not k.endswith(suffix)}


class BucketScenario(Source):
    def __init__(self, gateways=0, **options):
        self.bucket = Bucket()
        super().__init__(gateways, stores={URL: self.bucket}, **options)

    async def bucket_on(self):
        return await self.archive_on(store=URL)

    async def archived(self, log, stream, *records):
        """Append records, and evict them into a file of their own."""
        for data in records:
            await log.stream(stream).append(data)
        await self.run_archive(log)

    async def restart_archivers(self, wait_s=2):
        for host in self.archivers:
            host.kill()
            host.start()
        await asyncio.sleep(wait_s)

    async def manifest(self, log):
        file = (await log.archive.status(self.deadline())).manifest
        return Manifest.decode(file, self.bucket.read(file), self.bucket.read)

    async def commit(self, log, manifest, *, as_old_worker=False):
        """Stop the archivers, and commit the next manifest."""
        for host in self.archivers:
            host.kill()
        manifest = replace(manifest, number=manifest.number + 1)
        file, data = manifest.stored(self.cluster)
        if as_old_worker:
            files = FileTree(replace(each, outline=None) for each in manifest.files)
            data = replace(manifest, files=files).encode()
            file = stored_file(self.cluster, manifest.number, MANIFEST, data)
        self.bucket.objects[file.name] = data
        commit = ManifestCommit(manifest.number, file, manifest.end)
        message = CommitManifest(log.endpoint.new_request(), commit)
        await log.archive.expect_report(message, self.deadline(), "commit")


def bucket_test(gateways=0, **options):
    return as_test(lambda test_body: BucketScenario(gateways, **options).play(test_body))


async def data_of(log, stream, **options):
    return [record.data async for record in log.stream(stream).scan(**options)]
