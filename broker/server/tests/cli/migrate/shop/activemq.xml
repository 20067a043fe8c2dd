<beans xmlns="http://www.springframework.org/schema/beans" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"
       xsi:schemaLocation="http://www.springframework.org/schema/beans http://www.springframework.org/schema/beans/spring-beans.xsd
                           http://activemq.apache.org/schema/core http://activemq.apache.org/schema/core/activemq-core.xsd">
  <bean class="org.springframework.beans.factory.config.PropertyPlaceholderConfigurer"/>
  <broker xmlns="http://activemq.apache.org/schema/core" brokerName="shop" useJmx="false" dataDirectory="${activemq.data}">
    <destinationInterceptors>
      <mirroredQueue prefix="mirror." postfix=".copy"/>
      <virtualDestinationInterceptor>
        <virtualDestinations>
          <virtualTopic name="VirtualTopic.>"/>
          <virtualTopic name="events.>" prefix="Subscriber.*." selectorAware="true"/>
          <compositeQueue name="orders">
            <forwardTo>
              <queue physicalName="billing"/>
              <filteredDestination selector="total &gt; 100" queue="review"/>
            </forwardTo>
          </compositeQueue>
          <compositeQueue name="returns" sendWhenNotMatched="true">
            <forwardTo><filteredDestination selector="total &gt; 100" queue="review"/></forwardTo>
          </compositeQueue>
          <compositeTopic name="prices" forwardOnly="false">
            <forwardTo><filteredDestination selector="total &lt; 100" queue="bargains"/></forwardTo>
          </compositeTopic>
        </virtualDestinations>
      </virtualDestinationInterceptor>
    </destinationInterceptors>
    <destinationPolicy>
      <policyMap>
        <policyEntries>
          <policyEntry queue="work.>">
            <deadLetterStrategy><individualDeadLetterStrategy/></deadLetterStrategy>
          </policyEntry>
          <policyEntry queue="work.urgent" memoryLimit="10 mb"/>
          <policyEntry topic="news">
            <subscriptionRecoveryPolicy><fixedCountSubscriptionRecoveryPolicy maximumSize="2"/></subscriptionRecoveryPolicy>
          </policyEntry>
        </policyEntries>
      </policyMap>
    </destinationPolicy>
    <destinations><queue physicalName="Consumer.early.VirtualTopic.sales"/></destinations>
    <plugins>
      <jaasAuthenticationPlugin configuration="shop"/>
      <authorizationPlugin>
        <map>
          <authorizationMap>
            <authorizationEntries>
              <authorizationEntry queue=">" read="operators" write="operators" admin="operators"/>
              <authorizationEntry topic=">" read="operators" write="operators" admin="operators"/>
              <authorizationEntry queue="USERS.>,GUEST.>" read="users" admin="users"/>
              <authorizationEntry queue="*.Q" write="users,admins" admin="users,admins"/>
              <authorizationEntry topic="GUEST.*" read="*" admin="*"/>
              <authorizationEntry topic="ActiveMQ.Advisory.>" read="*" write="*" admin="*"/>
            </authorizationEntries>
          </authorizationMap>
        </map>
      </authorizationPlugin>
    </plugins>
    <transportConnectors><transportConnector uri="tcp://127.0.0.1:0"/></transportConnectors>
  </broker>
</beans>
