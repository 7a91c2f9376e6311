terraform {
  required_providers {
    aws = { source = "registry.terraform.io/hashicorp/aws" }
  }
}

variable "endpoint" { type = string }
variable "shards" { default = 2 }
variable "hours" { default = 48 }
variable "record_kib" { default = 1024 }
variable "tags" { default = { team = "shop" } }
variable "encryption" { default = "NONE" }

provider "aws" {
  region                      = "us-east-1"
  skip_credentials_validation = true
  skip_metadata_api_check     = true
  skip_requesting_account_id  = true
  max_retries                 = 2

  endpoints {
    kinesis = var.endpoint
    iam     = var.endpoint
    sts     = var.endpoint
  }
}

resource "aws_kinesis_stream" "orders" {
  name                   = "shop.orders"
  shard_count            = var.shards
  retention_period       = var.hours
  max_record_size_in_kib = var.record_kib
  encryption_type        = var.encryption
  kms_key_id             = var.encryption == "KMS" ? "alias/aws/kinesis" : null
  tags                   = var.tags

  stream_mode_details {
    stream_mode = var.shards == null ? "ON_DEMAND" : "PROVISIONED"
  }
}

resource "aws_kinesis_stream_consumer" "billing" {
  name       = "billing"
  stream_arn = aws_kinesis_stream.orders.arn
  tags       = var.tags
}

data "aws_kinesis_stream" "orders" {
  name = aws_kinesis_stream.orders.name
}

data "aws_kinesis_stream_consumer" "billing" {
  name       = aws_kinesis_stream_consumer.billing.name
  stream_arn = aws_kinesis_stream.orders.arn
}

output "stream" { value = data.aws_kinesis_stream.orders }
output "consumer" { value = data.aws_kinesis_stream_consumer.billing }
