// Stands for another program's filter in the tests.

#include "packet.h"

CONSTANT int verdict;

SEC("classifier")
int judge(struct __sk_buff *skb)
{
    return verdict;
}
