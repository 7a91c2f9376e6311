"""Requests for CloudWatch metrics, KMS encryption and warm throughput, which exist only on AWS.

Terraform sends them for a stream's optional settings. Only those that already hold are served.
StartStreamEncryption and EnableEnhancedMonitoring have no route, because they would not apply.
"""

from __future__ import annotations

from corfu.cluster.rights import Operation
from corfu.gateway.kinesis import requests as r
from corfu.gateway.kinesis.calls import KinesisCall, KinesisReply
from corfu.gateway.kinesis.service import KinesisService

_NO_METRICS: KinesisReply = {"CurrentShardLevelMetrics": [], "DesiredShardLevelMetrics": []}
"""The metrics that are enabled before and after a request."""


async def disable_monitoring(
    service: KinesisService, call: KinesisCall, request: r.DisableEnhancedMonitoringInput
) -> KinesisReply:
    """Serve DisableEnhancedMonitoring."""
    return await _identify_stream(service, call, request) | _NO_METRICS


async def stop_encryption(
    service: KinesisService, call: KinesisCall, request: r.StopStreamEncryptionInput
) -> KinesisReply:
    """Serve StopStreamEncryption. The stream is already unencrypted."""
    await _identify_stream(service, call, request)
    return {}


async def update_warm_throughput(
    service: KinesisService, call: KinesisCall, request: r.UpdateStreamWarmThroughputInput
) -> KinesisReply:
    """Serve UpdateStreamWarmThroughput. Shards are not throttled, so no capacity is reserved."""
    return await _identify_stream(service, call, request)


async def _identify_stream(
    service: KinesisService, call: KinesisCall, request: r.StreamRequest
) -> KinesisReply:
    """Return the name and ARN of a stream, if it exists and the caller may configure it."""
    name = call.authorized_name(request, Operation.ALTER_CONFIGS)
    await service.find(name, call.deadline)
    return {"StreamName": name, "StreamARN": call.stream_arn(name)}
