"""Test helpers: Kafka's admin requests, and the streams behind topics."""

from corfu.formats.batches import make_batch
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.handlers.config_defs import ConfigResourceType
from corfu.gateway.kafka.state.errors import Code
from corfu.sequencer.state.directory import Kind

New = m.CreateTopicsRequest.Topic

SET, DELETE, APPEND, SUBTRACT = range(4)


def about(*names, make=False):
    return m.MetadataRequest([m.MetadataRequest.Topic(name=name) for name in names], make)


def codes(results):
    return [each.error_code for each in results]


async def names(line):
    return sorted(topic.name for topic in (await line.ask(m.MetadataRequest())).topics)


async def configs(line, name, kind=ConfigResourceType.TOPIC):
    resource = m.DescribeConfigsRequest.Resource(kind, name)
    (result,) = (await line.ask(m.DescribeConfigsRequest([resource], True))).results
    return result.error_code or {each.name: each for each in result.configs}


async def alter(line, name, *changes, dry=False, kind=ConfigResourceType.TOPIC):
    request = m.IncrementalAlterConfigsRequest
    resource = request.Resource(kind, name, [request.Config(*each) for each in changes])
    return (await line.ask(request([resource], dry))).responses[0].error_code


async def produce(scenario, partition, data):
    part = m.ProduceRequest.Partition(partition, make_batch([(None, data, (), 0)]))
    request = m.ProduceRequest(acks=-1, topic_data=[m.ProduceRequest.Topic("t", [part])])
    reply = await (await scenario.leader("t", partition)).connect().ask(request)
    assert codes(reply.responses[0].partition_responses) == [Code.NONE]


def directory_of(scenario):
    cores = (host.process.core for host in scenario.replicas if host.process)
    return next(core for core in cores if core.leads).directory


def streams(scenario):
    found = map(bytes.decode, directory_of(scenario).entries(Kind.STREAM))
    return [name for name in found if not name.startswith("kafka:")]
